"""What a run says of a model before anything is trained, though it could be trained."""

import random
import tomllib
from collections.abc import Callable
from pathlib import Path
from textwrap import dedent, indent

import pytest

from fluffle.schemas import Experiment
from fluffle.worker.engines.dry_run import check

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

TASK = """
import numpy as np, keras
from fluffle import Examples, Task
class Mine(Task):
    def model(self):
{MODEL}
        return model
    def dataset(self):
        return Examples(np.ones((8, 4), "float32"), np.arange(8) % 2)
    test = dataset
"""

Tried = Callable[..., None]


@pytest.fixture
def tried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tried:
    """A task whose ``model()`` begins with this code, before a run."""
    monkeypatch.setenv("FLUFFLE_TASK", str(tmp_path))

    def run(code: str, **tables: object) -> None:
        body = indent(dedent(code).strip(), " " * 8)
        (tmp_path / "mine.py").write_text(TASK.replace("{MODEL}", body))
        task = {"name": "mine.py:Mine", "clients": 2}
        check(Experiment.model_validate({"task": task, **tables}))

    return run


@pytest.mark.parametrize("rate", [0.001, 0.2])
def test_the_optimizer_of_compile_is_said_where_it_is_another(
    rate: float, tried: Tried, said: list[str]
) -> None:
    tried(
        f"""
        model = keras.Sequential([keras.layers.Dense(2, activation="softmax")])
        model.compile(keras.optimizers.Adam({rate}), "sparse_categorical_crossentropy")
        """
    )
    warned = [line for line in said if "is compiled with Adam" in line]
    assert len(warned) == (rate != 0.001)
    assert all(
        line.endswith(": to get the same optimizer, set training.learning_rate = 0.2")
        for line in warned
    )


OTHERS = "training.optimizer_parameters."


@pytest.mark.parametrize(
    ("optimizer", "settings"),
    [
        ("SGD(0.01, momentum=0.9, clipnorm=1.0)", f"training.momentum = 0.9, {OTHERS}clipnorm = 1"),
        ("SGD(0.01, weight_decay=0.5)", f"{OTHERS}weight_decay = 0.5"),
        (
            "SGD(keras.optimizers.schedules.ExponentialDecay(0.01, 10, 0.1))",
            "training.local_schedule (for its ExponentialDecay)",
        ),
        ("AdamW(0.1, amsgrad=True)", None),
        ("SGD(0.5)", None),
    ],
)
def test_what_is_lost_of_an_optimizer_is_named_by_its_setting(
    optimizer: str, settings: str | None, tried: Tried, said: list[str]
) -> None:
    tried(
        f"""
        model = keras.Sequential([keras.layers.Dense(2, activation="softmax")])
        model.compile(keras.optimizers.{optimizer}, "sparse_categorical_crossentropy")
        """,
        training={"optimizer": "sgd", "learning_rate": 0.01},
    )
    found = [
        line.partition("to get the same optimizer, set ")[2] for line in said if "compiled" in line
    ]
    if settings is None:
        assert not found
    else:
        (line,) = found
        assert set(line.split(", ")) == set(settings.split(", "))


@pytest.mark.parametrize("seed", range(12))
def test_advice_on_the_optimizer_keeps_what_is_set_and_ends_when_followed(
    seed: int, tried: Tried, said: list[str]
) -> None:
    rng = random.Random(seed)
    compiled = rng.choice(["SGD(0.1, clipnorm=2.0)", "Adam()", "AdamW(0.1, weight_decay=0.5)"])
    keys = {
        "optimizer": rng.choice(["sgd", "adam", "adamw"]),
        "learning_rate": 0.02,
        "optimizer_parameters": {"weight_decay": 0.1},
    }
    stated = {key: value for key, value in keys.items() if rng.random() < 0.5}
    code = f"""
        model = keras.Sequential([keras.layers.Dense(2, activation="softmax")])
        model.compile(keras.optimizers.{compiled}, "sparse_categorical_crossentropy")
        """
    tried(code, training=stated)
    lines = [line.partition(", set ")[2] for line in said if "compiled" in line]
    advised = tomllib.loads("".join(lines).replace(", ", "\n")).get("training", {})
    others = [one.pop("optimizer_parameters", {}) for one in (advised, stated)]
    assert not advised.keys() & stated.keys()
    assert not others[0].keys() & others[1].keys()
    said.clear()
    tried(code, training=stated | advised | {"optimizer_parameters": others[0] | others[1]})
    assert "compiled" not in str(said)


STILL = """
base = keras.Sequential([keras.layers.Dense(SIZE), keras.layers.BatchNormalization()], name="base")
base.trainable = False
model = keras.Sequential([keras.Input((4,)), base, keras.layers.Dense(2, activation="softmax")])
"""


@pytest.mark.parametrize(
    ("size", "tables", "warned"),
    [("100_000", {}, 1), ("100", {}, 0), ("100_000", {"weights": {"freeze": ["base/*"]}}, 0)],
    ids=["large", "small", "frozen"],
)
def test_weights_that_travel_and_are_not_trained_are_said(
    size: str, tables: dict[str, object], warned: int, tried: Tried, said: list[str]
) -> None:
    tried(STILL.replace("SIZE", size), **tables)
    lines = [line for line in said if "not trained" in line]
    assert len(lines) == warned
    assert all("2.8 MB" in line and "weights.freeze = ['base/*']" in line for line in lines)


ADAPTED = """
layers = [keras.layers.Dense(400, use_bias=False) for _ in range(5)]
model = keras.Sequential([keras.Input((4,)), *layers, keras.layers.Dense(2, name="head")])
for layer in layers:
    layer.enable_lora(2)
"""


def test_where_little_is_trained_it_is_named_instead(tried: Tried, said: list[str]) -> None:
    tried(ADAPTED)
    (line,) = [line for line in said if "not trained" in line]
    assert "weights.send = ['*lora*', 'head/*']" in line
    # And so nothing is said any more
    tried(ADAPTED, weights={"send": ["*lora*", "head/*"]})
    assert len([line for line in said if "not trained" in line]) == 1


@pytest.mark.parametrize(
    ("loss", "activation", "is_said"),
    [
        ("'sparse_categorical_crossentropy'", "None", True),
        ("'sparse_categorical_crossentropy'", "'softmax'", False),
        ("keras.losses.SparseCategoricalCrossentropy(from_logits=True)", "None", False),
        ("'mse'", "None", False),
    ],
)
def test_a_last_layer_without_the_activation_that_the_loss_needs_is_said(
    loss: str, activation: str, is_said: bool, tried: Tried, said: list[str]
) -> None:
    tried(
        f"""
        last = keras.layers.Dense({1 if "mse" in loss else 2}, activation={activation}, name="last")
        model = keras.Sequential([keras.Input((4,)), last])
        model.compile(loss={loss})
        """
    )
    line = (
        "the last layer, last, has no activation, but the loss takes probabilities. Set "
        "activation='softmax' in the layer, or from_logits=True in the loss"
    )
    assert (line in said) == is_said
