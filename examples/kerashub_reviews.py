"""Fine-tune a KerasHub text classifier. With LoRA adapters, a client sends 1.7 MB, not 90 MB.

pip install keras-hub 'keras<3.16' safetensors
python examples/kerashub_reviews.py
"""

import keras_hub
import numpy as np

import fluffle as fl


def reviews(seed, count):  # stands for your data: texts, and whether they praise
    rng = np.random.default_rng(seed)
    y = rng.integers(2, size=count)
    words = [["dull", "clumsy", "boring", "awful"], ["moving", "bright", "lovely", "great"]]
    return np.array([f"A {rng.choice(words[k])} {rng.choice(['film', 'meal'])}." for k in y]), y


model = keras_hub.models.TextClassifier.from_preset(
    "hf://sentence-transformers/all-MiniLM-L6-v2", num_classes=2
)
model.preprocessor.sequence_length = 16  # tokens of an example; more tokens take more time
model.backbone.enable_lora(rank=4)

Reviews = fl.keras_task(model, train=reviews(1, 400), test=reviews(2, 100))

if __name__ == "__main__":
    run = fl.run(
        task=Reviews, clients=10, versions=15, optimizer="adam", learning_rate=0.003,
        weights={"send": ["*lora*", "pooled_dense/*", "logits/*"]}, clock="virtual",
    )  # fmt: skip
    print(run.model.predict(["A great play.", "A boring speech."]))
