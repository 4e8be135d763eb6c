"""Trains and evaluates on JAX with and without room for the examples, and compares the results."""

import logging
import sys
from typing import Any

import numpy as np

from fluffle.worker.engines.runtime import configure
from fluffle.worker.training.interface import Job
from tests.worker.engines.gpu_tasks import Images, plan_of


def normalised(task: Images) -> Any:
    """With this model, a short last batch is a separate step."""
    from keras import Input, Sequential, layers

    return Sequential([Input((5, 7)), layers.BatchNormalization(), *Images.model(task).layers])


def results(plan: Any, room: int | None) -> list[Any]:
    from fluffle.worker.engines.jax.trainer import JaxTrainer

    trainer = JaxTrainer(plan, room)
    base = trainer.initial()
    trained: list[Any] = trainer.train_many([(base, Job("3", 1)), (base, Job("1", 2))])
    return [trainer.evaluate(base), *((one.tensors, one.metrics) for one in trained)]


if __name__ == "__main__":
    configure(1, "jax")
    logging.basicConfig(stream=sys.stdout, format="%(message)s")
    logging.getLogger("fluffle.worker.engines.jax").setLevel(logging.INFO)
    tables = {"training": {"engine": "jax", "lanes": 2}, "evaluation": {"examples": 20}}
    for model in (Images.model, normalised):
        plan = plan_of(Images, tables, clients=4, model=model)
        np.testing.assert_equal(results(plan, room=0), results(plan, room=None))
