"""Sorts a ``TorchTask``'s metrics by kind, and says how PyTorch's are added up."""

import inspect
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from fluffle.schemas import UserError
from fluffle.schemas.metrics.criterion import NAMED
from fluffle.worker.engines.torch.device.task_tensors import copy_on_device
from fluffle.worker.metrics.accumulator import Framework
from fluffle.worker.metrics.kinds import (
    OverAll,
    by_name,
    is_cumulative,
    is_over_all,
    is_stateful,
    takes_targets_first,
)
from fluffle.worker.metrics.other_names import advice_for_metric
from fluffle.worker.metrics.regression import REGRESSION, regression_metric
from fluffle.worker.tasks.torch.task import TorchTask, loading_of

ACCURACY = "accuracy"


class Metrics(NamedTuple):
    """The metrics that a task names."""

    #: Functions of a batch, and ``ACCURACY``.
    of_batch: dict[str, Any]
    over_all: dict[str, Any]

    @classmethod
    def of(cls, task: TorchTask, device: torch.device) -> Metrics:
        given: Any = task.metrics
        if given is None:
            return cls({}, {})
        if hasattr(given, "items"):  # also a MetricCollection of torchmetrics
            metrics = {name: _checked(one) for name, one in given.items()}
        else:
            metrics = by_name(map(_checked, given if isinstance(given, list | tuple) else [given]))
        for name, one in metrics.items():
            if isinstance(one, str) and one in REGRESSION:
                metrics[name] = OverAll(
                    partial(regression_metric, one, loading_of(task).ignore_index)
                )
        over_all = {
            name: one for name, one in metrics.items() if is_over_all(one) or is_cumulative(one)
        }
        of_batch = {
            n: copy_on_device(one, device) for n, one in metrics.items() if n not in over_all
        }
        return cls({name: _outputs_first(one) for name, one in of_batch.items()}, over_all)

    @property
    def names(self) -> set[str]:
        """The metrics of classes that the task has asked for by name."""
        return {one for metrics in self for one in metrics.values() if isinstance(one, str)}

    @property
    def has_regression(self) -> bool:
        """Whether the task has asked for a metric of numbers by name."""
        functions = (one.function for one in self.over_all.values() if isinstance(one, OverAll))
        return any(getattr(one, "func", None) is regression_metric for one in functions)

    @property
    def of_training(self) -> dict[str, Any]:
        """The metrics over all examples that trainings report, too: objects that are functions of a
        batch as well, like those of torchmetrics.
        """
        return {n: one for n, one in self.over_all.items() if is_stateful(one) and callable(one)}


def _outputs_first(metric: Any) -> Any:
    if callable(metric) and takes_targets_first(metric, as_usual=False):
        return lambda outputs, y: metric(y, outputs)
    return metric


def framework_on(device: torch.device) -> Framework:
    """Returns how metrics over all examples handle the tensors of this device."""
    return Framework(False, _to_host, torch.cat, partial(_placed, device))


def _to_host(values: Any) -> torch.Tensor:
    tensor = torch.as_tensor(values).detach().to("cpu", copy=True)
    # NumPy lacks bfloat16, and sums overflow in float16.
    return tensor.float() if tensor.dtype in (torch.bfloat16, torch.float16) else tensor


def _placed(device: torch.device, metric: Any) -> Any:
    return metric.to(device) if isinstance(metric, nn.Module) else metric


def _checked(metric: Any) -> Any:
    names = (ACCURACY, *NAMED, *REGRESSION)
    if isinstance(metric, str) and metric not in names:
        advice = advice_for_metric(metric, names) or "pass any other as a function, in fl.over_all."
        own = f" {advice[0].upper()}{advice[1:]}"
        raise UserError(f"there is no metric {metric!r}, only {', '.join(names)}.{own}")
    if inspect.isclass(metric) or not (
        isinstance(metric, str) or callable(metric) or is_over_all(metric)
    ):
        raise UserError(
            f"metrics must have names, functions or objects, such as {{'mae': F.l1_loss}}, and not "
            f"{metric!r:.80}"
        )
    return metric
