"""Adds up the batches of one evaluation, for the metrics over all examples."""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np

from fluffle.base.errors import describe
from fluffle.schemas import UserError
from fluffle.worker.metrics.binary_scores import ScoreCollector
from fluffle.worker.metrics.built_in import NamedMetrics
from fluffle.worker.metrics.kinds import OverAll, is_stateful, takes_targets_first
from fluffle.worker.metrics.predictions import Predictions
from fluffle.worker.type_aliases import Leaf, Nested

_REMEDY = "Remove it, or compute it in a function of your own, with fl.over_all."


class Framework(NamedTuple):
    """What differs between frameworks."""

    #: Whether a metric takes the targets before the outputs.
    targets_first: bool
    #: Returns a copy of a tensor in the host's memory.
    to_host: Callable[[Leaf], Leaf]
    #: Joins such tensors along their first axis.
    concatenate: Callable[[list[Leaf]], Leaf]
    #: Returns a metric object that is ready for the batches' device.
    placed: Callable[[Any], Any] = lambda metric: metric


NUMPY = Framework(True, np.array, np.concatenate)


class _Update(NamedTuple):
    """Calls an object's ``update`` with the outputs and the targets, in the order that it takes."""

    metric: Any
    targets_first: bool

    def __call__(self, outputs: Nested, y: Nested) -> None:
        self.metric.update(*((y, outputs) if self.targets_first else (outputs, y)))


class MetricAccumulator:
    """The metrics over all examples of one evaluation. The task's objects are never changed."""

    def __init__(
        self, metrics: Mapping[str, Any], framework: Framework, positive: int | None = None
    ) -> None:
        """metrics: those for which ``is_over_all`` holds, by name."""
        self._metrics = metrics
        self._framework = framework
        self._names = {name: one for name, one in metrics.items() if isinstance(one, str)}
        self._named = NamedMetrics(set(self._names.values()), positive)
        self._scores = [one for one in metrics.values() if isinstance(one, ScoreCollector)]
        self._keeps = any(isinstance(one, OverAll) for one in metrics.values())
        self._kept: list[tuple[Nested, Nested]] = []
        self._sizes: list[int] = []
        #: A new copy of each object.
        self._objects: dict[str, _Update] = {}
        for name, metric in metrics.items():
            if is_stateful(metric):
                with wrap_metric_errors(name):
                    new = framework.placed(copy.deepcopy(metric))
                    if hasattr(new, "reset"):
                        new.reset()
                targets_first = takes_targets_first(new.update, framework.targets_first)
                self._objects[name] = _Update(new, targets_first)

    @property
    def is_idle(self) -> bool:
        """Whether there is no metric."""
        return not self._metrics

    @property
    def needs_targets(self) -> bool:
        """Whether there is a named metric. The user's own may read only the outputs."""
        return bool(self._names or self._scores)

    def add(
        self,
        outputs: Nested,
        y: Nested,
        size: int,
        predictions: Callable[[], Predictions],
        updating: Callable[[str, Any], None] | None = None,
    ) -> None:
        """Add a batch of ``size`` examples.

        predictions: returns the batch for the named metrics. updating: gets an object's name and
        its update, and calls it with the batch.
        """
        self._sizes.append(size)
        if self._keeps:
            self._kept.append((self._on_host(outputs), self._on_host(y)))
        for scores in self._scores:
            scores.add(predictions())
        if self._names:
            try:
                self._named.add(predictions())
            except UserError as error:
                name = min(self._names.values(), key="auc".__eq__)  # the AUC needs the least
                raise UserError(
                    f"the metric {name} does not fit this task: {error}. {_REMEDY}"
                ) from None
        for name, update in self._objects.items():
            with wrap_metric_errors(name):
                if updating is None:
                    update(outputs, y)
                else:
                    updating(name, update)

    def values(self) -> dict[str, float]:
        """Returns the metrics by name; nothing without a batch."""
        found: dict[str, float] = {}
        for name, metric in self._metrics.items() if self._sizes else ():
            with wrap_metric_errors(name):
                found |= numbers_in(name, self._value(name, metric))
        return found

    def _value(self, name: str, metric: Any) -> Any:
        if isinstance(metric, str):
            return self._named.value(metric)
        if isinstance(metric, ScoreCollector):
            return {}
        if name in self._objects:
            return self._objects[name].metric.compute()
        # Each function gets new arrays, which it may change.
        outputs, y = (self._joined(name, batches) for batches in zip(*self._kept, strict=True))
        targets_first = takes_targets_first(metric.function, self._framework.targets_first)
        return metric.function(*((y, outputs) if targets_first else (outputs, y)))

    def _on_host(self, values: Nested) -> Nested:
        if isinstance(values, Mapping):
            return {key: self._on_host(one) for key, one in values.items()}
        if isinstance(values, list | tuple):
            return _like(values, [self._on_host(one) for one in values])
        return self._framework.to_host(values) if hasattr(values, "dtype") else values

    def _joined(self, name: str, batches: Sequence[Nested]) -> Nested:
        """Returns the values of all batches as if they were one batch."""
        first = batches[0]
        if isinstance(first, Mapping):
            return {key: self._joined(name, [one[key] for one in batches]) for key in first}
        if isinstance(first, list | tuple):
            if self._are_examples(batches):
                return [example for batch in batches for example in batch]
            return _like(first, [self._joined(name, parts) for parts in zip(*batches, strict=True)])
        if not hasattr(first, "dtype"):
            return None if first is None else list(batches)
        arrays = [one if one.ndim else one[None] for one in batches]
        shapes = sorted({tuple(one.shape[1:]) for one in arrays})
        if len(shapes) > 1:
            raise UserError(
                f"the metric {name} needs all batches in one array, but their examples have the "
                f"shapes {list(shapes[0])} and {list(shapes[1])}. Make it an object with update() "
                "and compute(), which gets one batch at a time."
            )
        return self._framework.concatenate(arrays)

    def _are_examples(self, batches: Sequence[Sequence[Any]]) -> bool:
        """Returns whether these lists have an entry for each example, and not for each output."""
        pairs = list(zip(batches, self._sizes, strict=True))
        are_outputs = all(
            getattr(one, "shape", ())[:1] == (size,) for batch, size in pairs for one in batch
        )
        return all(len(batch) == size for batch, size in pairs) and not are_outputs


@contextmanager
def wrap_metric_errors(metric: str) -> Iterator[None]:
    """Inside this context, an error becomes a UserError that names this metric."""
    try:
        yield
    except UserError:
        raise
    except Exception as error:
        raise UserError(f"the metric {metric} failed: {describe(error, 300)}") from error


@contextmanager
def naming_examples(examples: str) -> Iterator[None]:
    """Inside this context, the error of a metric begins with these words about the examples."""
    try:
        yield
    except UserError as error:
        if str(error).startswith("the metric "):
            error.args = (f"{examples} {error}",)
        raise


def _like(sequence: Sequence[Any], entries: list[Any]) -> Sequence[Any]:
    return entries if isinstance(sequence, list) else getattr(sequence, "_make", tuple)(entries)


def numbers_in(name: str, value: Any) -> dict[str, float]:
    """Returns a metric's result. Several values get the names NAME_KEY, or NAME_0, NAME_1, …"""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, Mapping | list | tuple):
        entries = value.items() if isinstance(value, Mapping) else enumerate(value)
        parts = [numbers_in(f"{name}_{key}".lstrip("_"), one) for key, one in entries]
        return {key: number for part in parts for key, number in part.items()}
    if isinstance(value, str) or not hasattr(value, "__float__"):
        kind = "nothing" if value is None else f"a {type(value).__name__}"
        raise UserError(f"the metric {name} returned {kind}. Return a number.")
    return {name: float(value)}
