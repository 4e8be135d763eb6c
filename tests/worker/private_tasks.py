"""Small tasks and plans for the tests of DP-SGD."""

from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import pytest

import fluffle as fl
from fluffle.plugins.user_code import register_local_class
from fluffle.schemas import Plan, Tensors
from fluffle.schemas.privacy_accounting import DpSgdNoise
from fluffle.worker.data import readings
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.training.interface import Job

CLIP = 0.5


@pytest.fixture(autouse=True)
def new_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    """The groups of other tests would count as groups that a task has lost."""
    readings.end_run()
    monkeypatch.setattr(readings, "_groups_in_use", WeakValueDictionary())


def experiment_of(task: type, clients: int = 1, **tables: Any) -> fl.Experiment:
    usual = {
        "task": {"name": register_local_class(task), "clients": clients, "validation": 0.0},
        "partition": {"kind": "iid"},
        "training": {"optimizer": "sgd", "learning_rate": 1.0},
        "dp_sgd": {"epsilon": 1.0, "clip_norm": CLIP, "sampling_rate": 1.0, "trainings": 1},
    }
    merged = {name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables}
    return fl.Experiment.model_validate(merged)


def trainer_of(task: type, **tables: Any) -> Any:
    return make_trainer(Plan.of(experiment_of(task, **tables), "delta"))


def flat(tensors: Tensors) -> Any:
    trained = [array for name, array in tensors.items() if name.startswith("trainable/")]
    return np.concatenate([np.ravel(array).astype(float) for array in trained])


def summed(trainer: Any, noise: float = 0, rate: float = 1, steps: int = 1, **job: Any) -> Any:
    """Returns the sum of all clipped gradients and all noise of a training with plain SGD."""
    base = trainer.initial()
    job = {"client": "0", "turn": 1, "noise": DpSgdNoise(noise, 0, rate, steps)} | job
    result = trainer.train(base, Job(**job))
    return (flat(base) - flat(result.tensors)) * rate * result.examples
