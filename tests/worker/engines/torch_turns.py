"""Trains one turn of a PyTorch task, and compares the results."""

from typing import Any

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

from fluffle.worker.engines.registry import TORCH  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from tests.worker.engines.torch_tasks import pictures, trainer_of  # noqa: E402

X, Y = DATA = pictures(40)


def flat(outputs: int = 4) -> Any:
    return nn.Sequential(nn.Flatten(), nn.Linear(36, outputs))


def turn(task: type, **settings: Any) -> tuple[Any, dict[str, float]]:
    """Returns the model after one turn, and its evaluation."""
    trainer = trainer_of(task, **{"optimizer": "sgd", "batch_size": 8} | settings)
    tensors = trainer.train(trainer.initial(), Job("0", 1)).tensors
    return TORCH.model(trainer.plan, tensors), trainer.evaluate(tensors)[0]


def assert_same(first: tuple[Any, Any], second: tuple[Any, Any]) -> None:
    torch.testing.assert_close([*first[0].parameters()], [*second[0].parameters()])
    assert first[1] == pytest.approx(second[1])


def with_loss(model: Any, batch: Any) -> Any:
    outputs = model(batch[0])
    return F.cross_entropy(outputs, batch[1]), outputs
