"""Sorts a ``TorchTask``'s metrics by kind, and says how PyTorch's are added up."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from fluffle.base.errors import nearest
from fluffle.schemas import UserError
from fluffle.schemas.criterion import NAMED
from fluffle.worker.engines.torch.members import moved
from fluffle.worker.metrics.kinds import by_name, is_over_all, is_stateful
from fluffle.worker.metrics.tally import Framework

ACCURACY = "accuracy"


class Metrics(NamedTuple):
    """The metrics that a task names."""

    #: Functions of a batch, and ``ACCURACY``.
    of_batch: dict[str, Any]
    over_all: dict[str, Any]

    @classmethod
    def of(cls, given: Any, device: torch.device) -> Metrics:
        """given: the task's attribute. Raises: UserError."""
        if given is None:
            return cls({}, {})
        if hasattr(given, "items"):  # also a MetricCollection of torchmetrics
            metrics = {name: _checked(one) for name, one in given.items()}
        else:
            metrics = by_name(map(_checked, given if isinstance(given, list | tuple) else [given]))
        over_all = {name: one for name, one in metrics.items() if is_over_all(one)}
        of_batch = {n: moved(one, device) for n, one in metrics.items() if n not in over_all}
        return cls(of_batch, over_all)

    @property
    def of_training(self) -> dict[str, Any]:
        """The metrics over all examples that trainings report, too: objects that are functions of a
        batch as well, like those of torchmetrics.
        """
        return {n: one for n, one in self.over_all.items() if is_stateful(one) and callable(one)}


class Updating(nn.Module):
    """A metric object's ``update`` as a module. Trials call a copy of a module, so that they leave
    the object's counts alone.
    """

    def __init__(self, update: Callable[[Any, Any], None]) -> None:
        super().__init__()
        self.update = update

    def forward(self, outputs: Any, y: Any) -> None:
        self.update(outputs, y)


def framework_on(device: torch.device) -> Framework:
    """Returns how metrics over all examples handle the tensors of this device."""
    return Framework(False, _to_host, torch.cat, partial(_placed, device))


def _to_host(values: Any) -> torch.Tensor:
    return torch.as_tensor(values).detach().to("cpu", copy=True)


def _placed(device: torch.device, metric: Any) -> Any:
    return metric.to(device) if isinstance(metric, nn.Module) else metric


def _checked(metric: Any) -> Any:
    names = (ACCURACY, *NAMED)
    if isinstance(metric, str) and metric not in names:
        meant = f" Did you mean {near!r}?" if (near := nearest(metric, names)) else ""
        raise UserError(f"there is no metric {metric!r}, only {', '.join(names)}.{meant}")
    if inspect.isclass(metric) or not (
        isinstance(metric, str) or callable(metric) or is_over_all(metric)
    ):
        raise UserError(
            f"metrics must have names, functions or objects, such as {{'mae': F.l1_loss}}, and not "
            f"{metric!r:.80}"
        )
    return metric
