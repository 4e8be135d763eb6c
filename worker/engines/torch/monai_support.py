"""Uses MONAI's metrics and random transforms through their public methods."""

import copy
import logging
import math
import sys
from bisect import bisect_right
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from fluffle.base.logs import WarnOnce
from fluffle.schemas import UserError
from fluffle.schemas.metrics.criterion import DEFINED
from fluffle.schemas.study.assessment import PREDICTED
from fluffle.worker.metrics.accumulator import numbers_in, wrap_metric_errors

#: These reductions keep a value for each example.
_OF_EACH = ("none", "mean_channel", "sum_channel")
#: These metrics take masks of 0 and 1, and give wrong results for others without an error.
_OF_MASKS = (
    "ConfusionMatrixMetric",
    "DiceMetric",
    "GeneralizedDiceScore",
    "HausdorffDistanceMetric",
    "MeanIoU",
    "SurfaceDiceMetric",
    "SurfaceDistanceMetric",
)

_warn = WarnOnce(logging.getLogger(__name__), in_scripts=True)


class Cumulative:
    """A new copy of a metric that is called with each batch, and has ``aggregate``."""

    def __init__(self, name: str, metric: Any) -> None:
        """Single examples are never reported, so a reduction that keeps them becomes the mean."""
        self._reduction = getattr(metric, "reduction", None)
        self._name = name
        self._is_valid = True
        #: For the last batch of one scan: whether the model has marked anything, by label.
        self._predicted: torch.Tensor | None = None
        with wrap_metric_errors(name):
            self._metric = copy.deepcopy(metric)
            self._metric.reset()
            if self._reduction in _OF_EACH:
                self._metric.reduction = "mean"
            is_overlap = can_be_joined(metric) and getattr(metric, "ignore_empty", False)
            self._overlap = copy.deepcopy(self._metric) if is_overlap else None

    def add(self, outputs: Any, y: Any) -> None:
        """Add a batch. Raises: UserError if the metric fails."""
        with wrap_metric_errors(self._name), torch.no_grad():
            self._is_valid &= _takes(self._metric, outputs, y)
            each = self._metric(outputs, y)
            if self._overlap is not None and len(outputs) == 1:
                # The overlap of a prediction with itself is defined unless it is empty.
                self._predicted = ~self._overlap(outputs, outputs).isnan()
                self._overlap.reset()
        if self._reduction in _OF_EACH and torch.is_tensor(each) and each.shape[1:].numel() > 1:
            raise UserError(
                f"the metric {self._name} has the reduction {self._reduction}, which gives a value "
                "for each example. Use 'mean', or 'mean_batch' for a value for each label."
            )

    def join(self, other: Cumulative) -> None:
        """Add the examples of another copy. This needs ``can_be_joined``."""
        self._is_valid &= other._is_valid
        self._predicted = other._predicted
        kept = other._metric.get_buffer()
        self._metric.extend(*(kept if isinstance(kept, list) else [kept]))

    def values(self) -> dict[str, float]:
        """Returns the results by name. Raises: UserError if the metric fails."""
        metric = self._metric
        with wrap_metric_errors(self._name):
            found = numbers_in(self._name, self._plain(metric.aggregate()))
            kept = metric.get_buffer() if hasattr(metric, "get_buffer") else None
        if not self._is_valid:
            _warn(
                f"the metric {self._name} is left out, because it needs outputs and masks of 0 and "
                "1, with a channel for each label. Return logits > 0 in step(). For several "
                "labels, make both one-hot."
            )
            return dict.fromkeys(found, math.nan)
        if not (isinstance(kept, torch.Tensor) and kept.ndim == 2):
            return found
        is_defined = ~kept.isnan()
        if len(found) == 1:
            is_defined = is_defined.any(1, keepdim=True)
        if len(found) != is_defined.shape[1]:
            return found
        names = [*found]
        if self._predicted is not None and self._predicted.shape == kept.shape:
            marked = self._predicted.reshape(len(names), -1).any(1).float().tolist()
            found |= {name + PREDICTED: one for name, one in zip(names, marked, strict=True)}
        for name, share in zip(names, is_defined.float().mean(0).tolist(), strict=True):
            if not share:  # MONAI reports the mean of no values as 0
                found[name] = math.nan
            if getattr(metric, "ignore_empty", False):
                found[name + DEFINED] = share
        return found

    def _plain(self, value: Any) -> Any:
        """Returns a result without the counts of ``get_not_nans``, and without axes of one."""
        names = getattr(self._metric, "metric_name", ())
        if isinstance(value, list) and len(value) == len(names):
            parts = [*map(self._plain, value)]
            keys = (name.replace(" ", "_") for name in names)
            return dict(zip(keys, parts, strict=True)) if parts[1:] else parts[0]
        if isinstance(value, tuple) and getattr(self._metric, "get_not_nans", False):
            value = value[0]
        return value.squeeze() if isinstance(value, torch.Tensor) else value


def _takes(metric: Any, outputs: Any, y: Any) -> bool:
    """Returns whether these are the values that MONAI documents for the metric."""
    if not (can_be_joined(metric) and type(metric).__name__ in _OF_MASKS):
        return True
    highest = 1
    if type(metric).__name__ == "DiceMetric":  # it also takes one channel with the labels' numbers
        highest = max(1, (metric.num_classes or len(outputs[0])) - 1)
    ignored = getattr(metric, "ignore_index", None)
    are_labels = all(
        torch.equal(one.float(), one.float().round().clamp(0, highest)) for one in outputs
    )
    return are_labels and (ignored is not None or all(one.max() < highest + 1 for one in y))


def can_be_joined(metric: Any) -> bool:
    """Returns whether this is one of MONAI's own metrics, whose only state is its buffer."""
    is_own = type(metric).__module__.startswith("monai.metrics.")
    return is_own and isinstance(metric, sys.modules["monai.metrics"].CumulativeIterationMetric)


def reseed(items: Any, places: list[int]) -> None:
    """Let these items' transforms follow the global generator, as MONAI's ``DataLoader`` does."""
    if (transforms := sys.modules.get("monai.transforms")) is None:
        return
    found = {}
    for place in places:
        source = _source_of(items, place)
        if not isinstance(source, transforms.Randomizable):
            source = getattr(source, "transform", None)
        if isinstance(source, transforms.Randomizable):
            found[id(source)] = source
    for source in found.values():
        source.set_random_state(seed=int(np.random.randint(2**31)))


def _source_of(items: Any, place: int) -> Any:
    """Returns the innermost data set that has the item at this place."""
    if isinstance(items, Subset):
        return _source_of(items.dataset, int(items.indices[place % len(items.indices)]))
    if not isinstance(items, ConcatDataset):
        return items
    ends = items.cumulative_sizes
    place %= ends[-1]
    number = bisect_right(ends, place)
    return _source_of(items.datasets[number], place - ends[number - 1] if number else place)
