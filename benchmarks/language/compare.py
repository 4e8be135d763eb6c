"""Fine-tunes DistilGPT-2 on Shakespeare by role: asynchronously, in rounds, and with plain PEFT.

Each variant runs in a process of its own, so that it has its own peak of memory.
"""

import json
import resource
import subprocess
import sys
import tempfile

import numpy as np

import fluffle as fl

MODEL = "distilbert/distilgpt2"
RANK = 8
#: The seconds that each client needs for a turn, on average.
DELAYS_S = [10.0] * 6 + [40.0] * 2
BATCH = 4
TEST_TEXTS = 6
VARIANTS = {
    "default": {"versions": 8},
    "rounds": {"versions": 6, "mode": "cohort", "strategy": "fedavg"},
}


def texts():
    """Returns the training rows and the test rows of the roles that speak most."""
    train, _ = fl.load_data("shakespeare")
    roles = np.argsort(-np.bincount(train.owners), kind="stable")[: len(DELAYS_S)]
    letters = np.array(train.classes)

    def rows(x, role):
        return [{"role": int(role), "text": "".join(letters[one])} for one in x]

    trained = []
    tested = []
    for role in roles:
        own = train.x[train.owners == role]
        trained += rows(own[:-TEST_TEXTS], role)
        tested += rows(own[-TEST_TEXTS:], role)
    return trained, tested


def federated(variant):
    train, test = texts()
    task = fl.language_task(MODEL, train, client="role", lora=RANK, test=test)
    with tempfile.TemporaryDirectory() as folder:
        run = fl.run(
            task=task,
            clock="virtual",
            slots=1,
            out=folder,
            steps=2,
            batch_size=BATCH,
            devices={"client_delays_s": [[delay, delay / 10] for delay in DELAYS_S]},
            evaluation={"test": "always", "every_updates": 12},
            progress=False,
            **VARIANTS[variant],
        )
        history = run.history.dropna(subset="perplexity")
        return {"history": history.to_dict("records"), "summary": run.summary}


def plain():
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.set_num_threads(1)
    train, test = texts()
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.pad_token = tokenizer.eos_token
    config = LoraConfig(r=RANK, lora_alpha=16, target_modules="all-linear", fan_in_fan_out=True)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), config)
    optimizer = torch.optim.Adam([one for one in model.parameters() if one.requires_grad])

    def loss_of(rows):
        ended = [row["text"] + tokenizer.eos_token for row in rows]
        batch = tokenizer(ended, padding=True, return_tensors="pt")
        labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
        return model(**batch, labels=labels).loss, int(batch["attention_mask"][:, 1:].sum())

    model.eval()
    with torch.no_grad():
        losses, counts = zip(*(loss_of([row]) for row in test), strict=True)
    model.train()
    for step in range(20):
        loss_of(train[step * BATCH : (step + 1) * BATCH])[0].backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"perplexity of the base": float(np.exp(np.average(losses, weights=counts)))}


if __name__ == "__main__":
    if len(sys.argv) == 1:
        for variant in (*VARIANTS, "plain"):
            subprocess.run([sys.executable, __file__, variant], check=True)
    else:
        variant = sys.argv[1]
        found = plain() if variant == "plain" else federated(variant)
        found["peak MB"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 // 10**6
        print(variant, json.dumps(found, default=str), flush=True)
