"""Compares the default of ``[dp_sgd]`` with plain DP-SGD at several fixed rates, and with Adam."""

import logging
import sys
import tempfile
import warnings

import numpy as np
from sklearn.datasets import load_digits

import fluffle as fl

#: The task, the patients of each of four clients, epsilon, clip_norm, and the middle fixed rate.
SETTINGS = [
    ("logistic", 1000, 1.0, 3.0, 0.3),
    ("logistic", 100, 0.5, 1.0, 0.1),
    ("linear", 1000, 1.0, 10.0, 0.03),
    ("linear", 300, 4.0, 0.5, 1.0),
    ("perceptron", 1000, 3.0, 1.0, 1.0),
    ("CNN", 350, 8.0, 1.0, 0.5),
]
KEYS = {"versions": 15, "mode": "cohort", "strategy": "fedavg", "clock": "virtual", "slots": 1}


def examples(task: str, count: int) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(2027)
    if task == "CNN":
        digits = load_digits()
        order = rng.permutation(len(digits.target))
        return (digits.data[order] / 16).astype("float32"), digits.target[order]
    x = rng.normal(size=(count + 2000, 10)).astype("float32")
    z = x @ rng.normal(size=10) * 0.7
    if task == "linear":
        return x, (z + rng.normal(size=len(x))).astype("float32")[:, None]
    if task == "perceptron":
        z = 2 * x[:, 0] * x[:, 1] + 2 * np.abs(x[:, 2]) - 1.6
    return x, (z + rng.logistic(size=len(x)) / 2 > 0).astype("int64")


def torch_task(task: str, *data: object) -> type:
    from torch import nn

    def model() -> nn.Module:
        if task == "CNN":
            features = nn.Unflatten(1, (1, 8, 8)), nn.Conv2d(1, 8, 3), nn.ReLU(), nn.MaxPool2d(2)
            return nn.Sequential(*features, nn.Flatten(), nn.Linear(72, 10))
        if task == "perceptron":
            return nn.Sequential(nn.Linear(10, 32), nn.ReLU(), nn.Linear(32, 2))
        return nn.Linear(10, 1 if task == "linear" else 2)

    loss = nn.MSELoss() if task == "linear" else nn.CrossEntropyLoss()
    return fl.torch_task(model, *data, loss=loss)


def keras_task(task: str, *data: object) -> type:
    import keras
    from keras import layers

    def model() -> keras.Model:
        hidden = [layers.Dense(32, "relu")] if task == "perceptron" else []
        if task == "CNN":
            hidden = [layers.Reshape((8, 8, 1)), layers.Conv2D(8, 3, activation="relu")]
            hidden += [layers.MaxPool2D(), layers.Flatten()]
        classes = 10 if task == "CNN" else 2
        last = layers.Dense(1) if task == "linear" else layers.Dense(classes, "softmax")
        made = keras.Sequential([keras.Input((64 if task == "CNN" else 10,)), *hidden, last])
        made.compile(loss="mse" if task == "linear" else "sparse_categorical_crossentropy")
        return made

    return fl.keras_task(model, *data)


def loss_of(task: type, **keys: object) -> float:
    with tempfile.TemporaryDirectory() as folder:
        run = fl.run(task=task, clients=4, validation=0, out=folder, progress=False, **KEYS, **keys)
        return float(run.loss)


def main(framework: str) -> None:
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    for name, patients, epsilon, norm, middle in SETTINGS:
        x, y = examples(name, count := 4 * patients)
        make = torch_task if framework == "torch" else keras_task
        task = make(name, (x[:count], y[:count]), (x[count:], y[count:]))
        table = {"dp_sgd": {"epsilon": epsilon, "clip_norm": norm}}
        fixed = {
            rate: loss_of(task, optimizer="sgd", learning_rate=rate, **table)
            for rate in (middle / 3, middle, middle * 3)
        }
        print(
            f"{name}, {patients} patients, epsilon {epsilon:g}, norm {norm:g}:",
            f"default {loss_of(task, **table):.3f},",
            f"Adam {loss_of(task, optimizer='adam', **table):.3f}, fixed rates",
            *(f"{rate:.2g}: {loss:.3f}" for rate, loss in fixed.items()),
            flush=True,
        )


if __name__ == "__main__":
    main(sys.argv[1])
