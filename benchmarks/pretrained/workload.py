"""The model, the examples and the settings that all programs of this benchmark share."""

from typing import Any

import numpy as np

CLIENTS, ROUNDS = 4, 5
#: The examples of a client, the tokens of an example, and the examples of a batch.
EXAMPLES, TOKENS, BATCH = 32, 16, 16
RATE = 0.001


def network() -> Any:
    """Returns MiniLM with LoRA adapters. Only the adapters and the head are trainable."""
    import keras
    import keras_hub

    model = keras_hub.models.TextClassifier.from_preset(
        "hf://sentence-transformers/all-MiniLM-L6-v2", num_classes=2, preprocessor=None
    )
    model.backbone.enable_lora(rank=4)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.Adam(RATE), loss, metrics=["accuracy"])
    return model


def examples(first: int, count: int = 1) -> tuple[dict[str, Any], Any]:
    """Returns the examples of ``count`` clients. Each class has its own hundred tokens."""
    y = np.arange(CLIENTS * EXAMPLES) % 2
    tokens = np.random.default_rng(0).integers(2000, 2100, (len(y), TOKENS)) + 100 * y[:, None]
    rows = slice(first * EXAMPLES, (first + count) * EXAMPLES)
    mine = tokens[rows].astype(np.int32)
    x = {"token_ids": mine, "segment_ids": np.zeros_like(mine), "padding_mask": mine > 0}
    return x, y[rows]


def fit(model: Any, weights: list[Any], client: int) -> tuple[list[Any], float]:
    """Train a client with ``fit``. Returns the trainable weights and the loss."""
    for variable, array in zip(model.trainable_weights, weights, strict=True):
        variable.assign(array)
    history = model.fit(*examples(client), batch_size=BATCH, verbose=0).history
    return trainable(model), history["loss"][-1]


def trainable(model: Any) -> list[Any]:
    """Returns the weights that a client sends."""
    return [variable.numpy() for variable in model.trainable_weights]


def report(ends: list[float], losses: list[float]) -> None:
    """Print the updates per second after the first round, and the first and the last loss.

    ends: the time at which each round ended. losses: the clients' mean loss in each round.
    """
    rate = CLIENTS * (len(ends) - 1) / (ends[-1] - ends[0])
    print("result", rate, losses[0], losses[-1])
