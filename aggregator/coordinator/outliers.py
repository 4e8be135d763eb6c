"""Finds updates that are far longer than comparable ones, so that none replaces the model.

Each group of tensors may be ``admission.norm_factor`` times as long as the larger of:

- the median of the updates in the last ``VERSIONS`` versions;
- the median of the other clients' first updates. Updates shrink as a model converges, but not
  those of a client that is slow or new. For a client that has counted in the last versions, this
  number is at most the longest update in them.

Rejected first updates are compared too, so one very short update cannot shut out all others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from math import inf, sqrt
from statistics import median_high

import numpy as np

from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.coordinator.norms import length_of
from fluffle.aggregator.coordinator.selection import client_order
from fluffle.aggregator.strategies.fold import Sum
from fluffle.base.saved import saved
from fluffle.schemas import Tensors
from fluffle.schemas.experiment import AdmissionTable
from fluffle.schemas.tensors import LIMIT

#: The median covers the updates of the last ``VERSIONS`` versions. With fewer than ``ENOUGH``
#: updates, it can raise a limit, but sets none.
VERSIONS = 20
ENOUGH = 10
#: The number of clients whose first updates are kept.
FIRSTS = 20
#: Until there are enough updates, no group may exceed this factor times (the model's length + the
#: square root of the group's number of values).
_AT_FIRST = 1e6
#: A group of tensors is always accepted if its length is below this factor times (the model's
#: length + the square root of the group's number of values). The median length may be almost 0, so
#: it could not be the only limit.
_ALWAYS = 0.1
#: The name of the numbers of examples. No group of tensors can have this name.
_EXAMPLES = "/examples"


class Recent:
    """The updates of the last versions. They determine the largest norm and the largest number
    of examples that a new update may have.
    """

    SAVED = saved("_versions", "_clients", "_firsts", "_model_length", _limits=None)

    def __init__(
        self,
        table: AdmissionTable,
        versions: Iterable[Sequence[UpdateRecord]] = (),
        firsts: Iterable[UpdateRecord] = (),
    ) -> None:
        """versions: the updates of each version, oldest version first. firsts: the first updates of
        the first clients.
        """
        self._table = table
        #: For each version: the numbers of examples (``_EXAMPLES``) and the norms of each group.
        self._versions: deque[dict[str, Sum]] = deque(maxlen=VERSIONS)
        self._clients: deque[set[str]] = deque(maxlen=VERSIONS)
        self._firsts = {update.client: update for update in firsts}
        self._medians: dict[str, float] = {}
        self._scales: dict[str, float] = {}
        self._model_length: float | None = None
        for folds in versions:
            self.add(folds)

    def add(self, folds: Sequence[UpdateRecord]) -> None:
        """Add the updates of a new version."""
        folds = [fold for fold in folds if fold.turn > 0]
        self._versions.append(_columns(folds))
        self._clients.append({fold.client for fold in folds})
        if len(self._firsts) < FIRSTS:
            for fold in sorted(folds, key=lambda fold: client_order(fold.client)):
                self.note(fold)
        self._medians.clear()
        self._scales.clear()
        self._model_length = None

    def note(self, update: UpdateRecord) -> None:
        """Keep this update for comparisons, if it is the first of its client."""
        if len(self._firsts) < FIRSTS:
            self._firsts.setdefault(update.client, update)

    def most_examples(self) -> float:
        """Returns the largest number of training examples that an update may report."""
        most = float(self._table.max_examples)
        factor = self._table.examples_factor
        if factor and self._has_enough(_EXAMPLES):
            return min(most, factor * self._median(_EXAMPLES))
        return most

    def bounds(self, norms: Mapping[str, float], model: Tensors) -> bool:
        """Returns whether the L2 norms of an update's tensors prove that all values are finite and
        within ±``LIMIT``.
        """
        return self._length(model) + sum(norms.values()) < LIMIT / 2

    def too_long(self, update: UpdateRecord, tensors: Tensors, model: Tensors) -> bool:
        """Returns whether a group of the update's tensors is far longer than in comparable updates.

        tensors: only their sizes are read.
        """
        for group, norm in update.norms.items():
            scale = self._scale(group, tensors, model)
            if norm <= _ALWAYS * scale:
                continue
            usual = self._usual_length(update, group)
            limit = inf if usual is None else self._table.norm_factor * usual
            if not self._has_enough(group):
                limit = min(limit, _AT_FIRST * scale)
            if not norm <= limit:
                return True
        return False

    def _usual_length(self, update: UpdateRecord, group: str) -> float | None:
        has_enough = self._has_enough(group)
        recent = self._median(group)
        firsts = [
            comparable_length(first.norms[group], first.examples, update.examples)
            for client, first in self._firsts.items()
            if client != update.client and first.norms.get(group)
        ]
        if not firsts:
            return recent if has_enough else None
        # Of two others, one may be broken in either direction. The doubt is for the update.
        at_first = median_high(firsts)
        if has_enough and any(update.client in clients for clients in self._clients):
            at_first = min(at_first, float(self._column(group).max()))
        return max(at_first, recent)

    def _scale(self, group: str, tensors: Tensors, model: Tensors) -> float:
        if group not in self._scales:
            size = sum(a.size for k, a in (tensors | model).items() if k.startswith(f"{group}/"))
            self._scales[group] = self._length(model) + sqrt(size)
        return self._scales[group]

    def _length(self, model: Tensors) -> float:
        if self._model_length is None:
            self._model_length = length_of(model)
        return self._model_length

    def _has_enough(self, name: str) -> bool:
        return sum(len(version.get(name, ())) for version in self._versions) >= ENOUGH

    def _median(self, name: str) -> float:
        """Returns the median of a column in the last versions; 0 if it is empty."""
        if name not in self._medians:
            column = self._column(name)
            self._medians[name] = float(np.median(column)) if len(column) else 0.0
        return self._medians[name]

    def _column(self, name: str) -> Sum:
        return np.concatenate([np.zeros(0), *(v[name] for v in self._versions if name in v)])


def comparable_length(length: float, examples: float, other_examples: float) -> float:
    """Returns what a client's length suggests for another client. More examples mean more steps."""
    return length * sqrt(max(1.0, other_examples / examples))


def _columns(folds: Sequence[UpdateRecord]) -> dict[str, Sum]:
    """Returns the updates' numbers of examples, and their norms for each group of tensors."""
    columns: dict[str, list[float]] = {_EXAMPLES: [fold.examples for fold in folds]}
    for fold in folds:
        for group, norm in fold.norms.items():
            columns.setdefault(group, []).append(norm)
    return {name: np.array(values, np.float64) for name, values in columns.items()}
