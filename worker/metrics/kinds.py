"""The kinds of metrics that are no mean over batches, and ``over_all``, which marks a function."""

import inspect
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from fluffle.base.signatures import signature_of
from fluffle.schemas import UserError
from fluffle.schemas.metrics.criterion import NAMED

#: Names of a first parameter, and whether it takes the targets.
_FIRST = {"y_true": True, "y_pred": False, "outputs": False}


@dataclass(frozen=True)
class OverAll:
    """A function of all outputs and targets of an evaluation."""

    function: Callable[[Any, Any], Any]
    name: str | None = None


def over_all(function: Callable[[Any, Any], Any], name: str | None = None) -> OverAll:
    """Make a metric from a function that needs all outputs and targets of an evaluation at once.

    Args:
        function: A function that returns a number, or a dict of numbers. For PyTorch, it is called
            as ``function(outputs, y)`` with tensors on the CPU. For Keras, it is called as
            ``function(y_true, y_pred)`` with NumPy arrays. With either framework, a first parameter
            with the name ``y_true``, as in scikit-learn, gets the targets, and one with the name
            ``outputs`` gets the outputs.
        name: The metric's name in a list of metrics. Default: the function's name.

    Returns:
        A metric for a task's ``metrics``.

    Raises:
        UserError: If ``function`` is not a function. A metric's name, or an object with ``update``
            and ``compute``, does not need ``over_all``.
    """
    if not callable(function) or is_stateful(function):
        raise UserError(
            "over_all takes a function of the outputs and the targets. A name, or an object with "
            "update() and compute(), is a metric without over_all."
        )
    return OverAll(function, name)


def is_stateful(metric: object) -> bool:
    """Returns whether this is an object with ``update`` and ``compute``, as in torchmetrics."""
    methods = (getattr(metric, name, None) for name in ("update", "compute"))
    return not inspect.isclass(metric) and all(map(callable, methods))


def is_cumulative(metric: object) -> bool:
    """Returns whether this object is called with each batch, and then aggregated, as in MONAI."""
    methods = (getattr(metric, name, None) for name in ("__call__", "aggregate", "reset"))
    return not (inspect.isclass(metric) or is_stateful(metric)) and all(map(callable, methods))


def is_over_all(metric: object) -> bool:
    """Returns whether this metric is computed over all examples, and not for each batch."""
    if isinstance(metric, str):
        return metric in NAMED
    return isinstance(metric, OverAll) or is_stateful(metric)


def by_name(metrics: Iterable[Any]) -> dict[str, Any]:
    """Returns the metrics of a list by their names."""
    found: dict[str, Any] = {}
    for metric in metrics:
        name = _name_of(metric)
        if name in found and not isinstance(metric, str):
            raise UserError(f"two metrics have the name {name}. Give one of them another name.")
        found[name] = metric
    return found


def _name_of(metric: Any) -> str:
    if isinstance(metric, str):
        return metric
    if is_stateful(metric) or is_cumulative(metric):
        of_class = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", type(metric).__name__).lower()
        return str(getattr(metric, "name", None) or of_class)
    given, function = (metric.name, metric.function) if is_over_all(metric) else (None, metric)
    name = given or getattr(getattr(function, "func", function), "__name__", "<lambda>")
    if name == "<lambda>":
        remedy = "Add name='…' to over_all" if is_over_all(metric) else "Make metrics a dict"
        raise UserError(f"one of the metrics has no name. {remedy}.")
    return str(name)


def takes_targets_first(function: Callable[..., Any], as_usual: bool) -> bool:
    """Returns the order of a function's arguments. as_usual: that of the framework's metrics."""
    try:
        first = next(iter(signature_of(function).parameters), "")
    except TypeError, ValueError:  # a function in C may have no signature
        return as_usual
    return _FIRST.get(first, as_usual)
