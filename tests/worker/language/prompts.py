"""Prompts with answers, and the options of a quick run on them."""

from typing import Any

ANSWERS = {"a?": "yes", "bb?": "no way"}
ROWS = [
    {"user": user, "prompt": prompt, "answer": answer}
    for user in ("ann", "bob", "eve")
    for prompt, answer in [*ANSWERS.items()] * 4
]
QUICK: dict[str, Any] = {"clock": "virtual", "slots": 1, "progress": False}
