"""A run with metrics of each kind on one of Keras's engines. Usage: python -m … ENGINE FOLDER"""

import sys
import warnings
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl

WARDS = ("north", "east", "south")


def patients(count, seed):
    """One in ten is ill, and the ill come last."""
    y = (np.arange(count) >= 0.9 * count).astype("int32")
    return np.random.default_rng(seed).normal(y[:, None], size=(count, 2)).astype("float32"), y


def auc(y, scores):
    return np.mean(np.sign(scores[y == 1][:, None] - scores[y == 0]) / 2 + 0.5)


def spread(outputs, y):
    return {"of_outputs": np.ptp(outputs), "examples": len(y)}


def largest(y_true, y_pred):
    import keras

    return keras.ops.max(y_pred) + 0 * y_pred[:, 0]


def middle(y_true, y_pred):
    return y_pred[:, 0]


class IllSeen:
    count = 0

    def update(self, y_true, y_pred):
        self.count += y_true.sum()

    def compute(self):
        return self.count


def model():
    import keras

    made = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])
    made.compile("sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return made


def check(engine: str, folder: Path) -> None:
    train = fl.ClientData.of({ward: patients(40, n) for n, ward in enumerate(WARDS)})
    # The test examples name the wards in another order, and one has none.
    test = fl.ClientData.of({"south": patients(200, 4), "north": patients(100, 5)})
    metrics = ["accuracy", "auc", "recall", "perplexity", fl.over_all(spread), IllSeen()]
    task = fl.keras_task(model, train, test, metrics=[*metrics, largest, middle])
    with warnings.catch_warnings(record=True, action="always") as heard:
        run = fl.run(
            task=task, engine=engine, versions=2, clock="virtual", slots=1, progress=False,
            validation=0.0, out=folder,
        )  # fmt: skip
    said = "\n".join(str(warning.message) for warning in heard)
    assert "the metric largest changes with the batch size" in said
    assert "middle" not in said
    logits = np.asarray(run.model(test.x))
    margin = logits[:, 1] - logits[:, 0]
    found = run.summary["metrics"]
    expected = {
        "auc": auc(test.y, margin),
        "recall": np.mean(margin[test.y == 1] > 0),
        "perplexity": np.exp(found["loss"]),
        "spread_of_outputs": np.ptp(logits),
        "spread_examples": 300,
        "ill_seen": 30,
    }
    assert {name: found[name] for name in expected} == pytest.approx(expected, abs=1e-3)
    clients = run.clients
    assert clients["name"].tolist() == [*WARDS]
    assert clients["test_examples"].fillna(0).tolist() == [100, 0, 200]
    of_north = auc(test.y[200:], margin[200:])
    assert clients.loc["0", "test_auc"] == pytest.approx(of_north, abs=2e-3)


if __name__ == "__main__":
    check(sys.argv[1], Path(sys.argv[2]))
