"""Models that take batches of one size alone: what is too short for one is left out, and named."""

from typing import Any

import numpy as np
import pytest

pytest.importorskip("tensorflow")

import keras

from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.interface import Job, Scope

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

WHOLE = 8
RNG = np.random.default_rng(0)
#: Of three clients: 16, 12 and 20 examples for training; 20, 5 and 8 for testing.
TRAINED, TESTED = np.repeat([0, 1, 2], [16, 12, 20]), np.repeat([0, 1, 2], [20, 5, 8])


def examples(count: int) -> Examples:
    x = RNG.normal(size=(count, 6)).astype(np.float32)
    return Examples(x, (x[:, 0] > 0).astype(np.int32))


DATA, TEST = examples(len(TRAINED)), examples(len(TESTED))


class Whole(Task):
    def model(self) -> keras.Model:
        layers = [keras.Input((6,), WHOLE), keras.layers.Dense(2, activation="softmax")]
        return keras.Sequential(layers)

    def dataset(self) -> Examples:
        return DATA

    def test(self) -> Examples:
        return TEST

    def owners(self) -> Any:
        return TRAINED

    def test_owners(self) -> Any:
        return TESTED


def plan(asks: Any = None, **tables: Any) -> Plan:
    document = {
        "task": {"name": register_local_class(Whole), "clients": 3, "validation": 0},
        "partition": {"kind": "natural"},
        "training": {"optimizer": "sgd", "learning_rate": 0.5, "batch_size": WHOLE},
        "evaluation": {"by_client": True},
        **tables,
    }
    return Plan.of(Experiment.model_validate(document), "delta", asks)


def test_a_client_with_fewer_test_examples_than_a_batch_is_left_out() -> None:
    # Given a model that is right about 16 of client 0's examples, or of client 2's 8
    trainer = TensorFlowTrainer(plan())
    weights = trainer.initial()
    found, count = trainer.evaluate(weights)
    right = []
    for client, fits in ((0, 16), (2, 8)):
        own = np.flatnonzero(client == TESTED)[:fits]
        kernel, bias = (weights[f"trainable/{i}"] for i in range(2))
        right.append(((TEST.x[own] @ kernel + bias).argmax(1) == TEST.y[own]).mean())
    # Then these two are the clients, and nobody is at 0
    assert count == len(TESTED)
    assert found["client_accuracy_worst"] == pytest.approx(min(right), abs=1e-6)
    assert found["client_accuracy_mean"] == pytest.approx(np.mean(right), abs=1e-6)


def test_where_the_validation_part_fills_no_batch_the_test_examples_decide(said: list[str]) -> None:
    held = {"name": register_local_class(Whole), "clients": 3, "validation": 0.1}
    trainer, plain = TensorFlowTrainer(plan(task=held)), TensorFlowTrainer(plan())
    weights = plain.initial()
    assert trainer.evaluate(weights, Scope(test=False)) == plain.evaluate(weights)
    assert any(
        "validation examples, but the model accepts only batches of 8" in line for line in said
    )


def test_too_few_test_examples_are_named_as_that() -> None:
    few = plan(evaluation={"examples": 5})
    with pytest.raises(UserError, match=r"test\(\) has 5 examples to evaluate.*batches of 8"):
        TensorFlowTrainer(few).evaluate(TensorFlowTrainer(few).initial())


def test_a_gradient_over_all_examples_is_over_those_that_fill_batches() -> None:
    # Given SCAFFOLD's option I, and a client with a batch and a half
    trainer = TensorFlowTrainer(plan("control-variate-I"))
    base = trainer.initial()
    base |= {f"control/{i}": np.zeros_like(base[f"trainable/{i}"]) for i in range(2)}
    found = trainer.train(base, Job("1", 1, state={}))
    # Then what it sends is the gradient at the global model over its first batch
    x, y = (a[TRAINED == 1][:WHOLE] for a in DATA)
    scores = x @ base["trainable/0"] + base["trainable/1"]
    likely = np.exp(scores) / np.exp(scores).sum(1, keepdims=True)
    slope = x.T @ (likely - np.eye(2)[y]) / WHOLE
    np.testing.assert_allclose(found.state["control/0"], slope, atol=1e-6)
