"""Small PyTorch models and data for the tests of the PyTorch engine."""

from typing import Any

import torch
from torch import nn

from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.config.python_arguments import resolve
from fluffle.schemas import Plan
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.registry import make_trainer


def pictures(count: int, seed: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
    """Noisy pictures of four patterns, shape (count, 1, 6, 6), and their labels."""
    patterns = torch.randn(4, 1, 6, 6, generator=torch.Generator().manual_seed(99))
    generator = torch.Generator().manual_seed(seed)
    y = torch.randint(4, (count,), generator=generator)
    return patterns[y] + torch.randn(count, 1, 6, 6, generator=generator), y


def cnn() -> nn.Module:
    features = [nn.Conv2d(1, 4, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten()]
    return nn.Sequential(*features, nn.Dropout(0.2), nn.Linear(64, 4))


def trainer_of(task: type, **settings: Any) -> Any:
    """Checks the task as a run does, and returns a trainer for two clients."""
    experiment = resolve({}, {"task": task, "clients": 2, "validation": 0.0, **settings}).experiment
    check(experiment)
    strategy = make_strategy(experiment)
    return make_trainer(Plan.of(experiment, "delta", getattr(strategy, "asks", None)))
