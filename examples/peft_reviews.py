"""Fine-tune DistilBERT as a classifier of texts. Clients send only the adapter and the head.

pip install '.[language]'
python examples/peft_reviews.py
"""

import fluffle as fl

WORDS = {
    "bad": ["dull", "clumsy", "boring", "awful"],
    "good": ["moving", "bright", "lovely", "great"],
}
reviews = [  # stands for your data, such as "reviews.csv" with these columns
    {"topic": topic, "text": f"A {word} {topic}.", "label": label}
    for topic in ("film", "meal", "book", "song")
    for label, words in WORDS.items()
    for word in words
]

if __name__ == "__main__":
    task = fl.language_task("distilbert/distilbert-base-uncased", reviews, client="topic", lora=4)
    run = fl.run(task=task, clock="virtual", slots=1, batch_size=4)
    logits = run.predict(["A wonderful evening.", "A terrible evening."])
    verdicts = [run.classes[number] for number in logits.argmax(axis=1)]
    print(verdicts)
