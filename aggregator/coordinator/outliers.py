"""Finds updates that are far longer than comparable ones, so that none replaces the model.

Each group of tensors may be ``admission.norm_factor`` times as long as expected, or a tenth as long
as the model's own values. Only lengths are compared, so no verdict depends on their unit. The
expected length is the larger of:

- the median of the updates in the last ``VERSIONS`` versions;
- the median of the other clients' first updates. Updates shrink as a model converges, but not
  those of a client that is slow or new. For a client that has counted in the last versions, this
  number is at most the longest update in them. For a site, it allows no more than the ``reach``.

Rejected first updates are compared too, so one very short update cannot shut out all others.
If the sites' data change, ``drift`` admits longer updates.

Values that are sent instead of deltas are measured from the current model, which has moved during
the training. Their limit is therefore multiplied by the square root of 1 + staleness. At the start
of a run, there is little to compare with. An extremely large update can enter version 1 if this
version has only one client, if you use your own strategy, or with ``aggregation.deterministic``.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf, sqrt
from statistics import median, median_low

import numpy as np

from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.client_selector import client_order
from fluffle.aggregator.coordinator.effects import FIRSTS, VERSIONS, UpdateRecord
from fluffle.aggregator.coordinator.norms import model_norm
from fluffle.aggregator.expected_norm import RANDOM_WALK
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Tensors
from fluffle.schemas.settings import AdmissionTable
from fluffle.schemas.tensors import LIMIT
from fluffle.schemas.wire.field_types import is_site

#: With fewer updates, the median can raise a limit, but sets none.
ENOUGH = 10
#: Until there are enough updates, no group may be this many times as long as the model's values.
_AT_FIRST = 1e9
#: This part of the length of the model's values is always accepted. Near an optimum, most updates
#: are almost 0, and an honest one can be any multiple of them.
_ALWAYS = 0.1
#: The same beside the first update of only one other client, which may just as well be too short.
_BESIDE_ONE = 1.0
#: The name of the numbers of examples. No group of tensors can have this name.
_EXAMPLES = "/examples"


class OutlierDetector:
    """The updates of the last versions. They determine the largest norm and the largest number
    of examples that a new update may have.
    """

    SAVED = saved_fields("_versions", "_clients", "_firsts", "_model_length", _limits=None)

    def __init__(
        self,
        table: AdmissionTable,
        sends: str,
        versions: Iterable[Sequence[UpdateRecord]] = (),
        firsts: Iterable[UpdateRecord] = (),
    ) -> None:
        """sends: "delta" or "weights". versions: the updates of each version, oldest version first.
        firsts: the first updates of the first clients.
        """
        self._table = table
        self._sends = sends
        #: For each version: the numbers of examples (``_EXAMPLES``) and the norms of each group.
        self._versions: deque[dict[str, Sum]] = deque(maxlen=VERSIONS)
        self._clients: deque[set[str]] = deque(maxlen=VERSIONS)
        self._firsts = {update.client: update for update in firsts}
        self._medians: dict[str, float] = {}
        self._maxima: dict[str, float] = {}
        self._scales: dict[str, float] = {}
        self._model_length: float | None = None
        #: The results of ``_at_first``, by its arguments.
        self._first_lengths: dict[tuple[str | None, str, int], float] = {}
        for records in versions:
            self.add(records)

    def add(self, records: Sequence[UpdateRecord]) -> None:
        """Add the updates of a new version."""
        records = [record for record in records if record.turn > 0]
        self._versions.append(_columns(records))
        self._clients.append({record.client for record in records})
        if len(self._firsts) < FIRSTS:
            for record in sorted(records, key=lambda record: client_order(record.client)):
                self.note(record)
        self._medians.clear()
        self._maxima.clear()
        self._scales.clear()
        self._first_lengths.clear()
        self._model_length = None

    def note(self, update: UpdateRecord) -> None:
        """Keep this update for comparisons, if it is the first of its client."""
        if len(self._firsts) < FIRSTS:
            self._firsts.setdefault(update.client, update)
            self._first_lengths.clear()

    def most_examples(self, has_new_rows: bool = False) -> float:
        """Returns the largest number of training examples that an update may report.

        has_new_rows: whether the earlier updates say nothing about its client's size.
        """
        most = float(self._table.max_examples)
        factor = self._table.examples_factor
        if factor and not has_new_rows and self._has_enough(_EXAMPLES):
            return min(most, factor * self._median(_EXAMPLES))
        return most

    def proves_finite(self, norms: Mapping[str, float], model: Tensors) -> bool:
        """Returns whether the L2 norms of an update's tensors prove that all values are finite and
        within ±``LIMIT``.
        """
        return self._length(model) + sum(norms.values()) < LIMIT / 2

    def too_long(self, update: UpdateRecord, model: Tensors) -> bool:
        """Returns whether a group of the update's tensors is far longer than expected."""
        return any(self.long_groups(update, model))

    def long_groups(self, update: UpdateRecord, model: Tensors) -> Iterator[str]:
        """Yields the groups of the update's tensors that are far longer than expected."""
        for group, norm in update.norms.items():
            scale = self._scale(group, model)
            always = _ALWAYS if self._has_witnesses(update, group) else _BESIDE_ONE
            if not (norm <= always * scale or norm <= self._limit(update, group, scale)):
                yield group

    def lengths(self, group: str, buffer: Buffer) -> tuple[float, float, float]:
        """Returns a group's length in a usual first update, in the model, and in the longest update
        of the last versions and the buffer.
        """
        firsts = [first.norms.get(group, 0.0) for first in self._firsts.values()]
        held = [record.norms.get(group, 0.0) for record in buffer.records]
        longest = max([self._longest(group), *held])
        return median_low(firsts or [0.0]), self._scale(group, buffer.model), longest

    def _has_witnesses(self, update: UpdateRecord, group: str) -> bool:
        others = len(self._firsts) - (update.client in self._firsts)
        return others > 1 or self._has_enough(group)

    def _limit(self, update: UpdateRecord, group: str, scale: float) -> float:
        limit = self._table.norm_factor * self._expected_length(update, group, scale)
        if self._has_values(group):
            limit *= sqrt(1 + update.staleness)
        if self._has_enough(group) and (limit or scale):
            return limit
        # Weights of 0 have no unit, and neither have updates of 0. Only a divergence shows then.
        # Updates that have counted may add up to a rounding error, so they are a unit too.
        return min(limit or inf, _AT_FIRST * (max(scale, self._median(group)) or 1.0))

    def _expected_length(self, update: UpdateRecord, group: str, scale: float) -> float:
        """Returns infinity if there is nothing to compare."""
        has_enough = self._has_enough(group)
        recent = self._median(group)
        own = update.client if update.client in self._firsts else None
        at_first = self._at_first(own, group, update.examples)
        if not at_first:
            return recent if has_enough else inf
        most = reach(at_first, scale)
        if has_enough and any(update.client in clients for clients in self._clients):
            at_first = min(at_first, self._longest(group))
        if has_enough and is_site(update.client):
            at_first = min(at_first, most)
        return max(at_first, recent)

    def _at_first(self, but: str | None, group: str, examples: int) -> float:
        """Returns the length that the first updates of all clients but this one suggest."""
        if (key := (but, group, examples)) not in self._first_lengths:
            others = [first for client, first in self._firsts.items() if client != but]
            length = _usual_length(others, group, examples)
            if self._has_values(group):
                fresh = [first for first in others if not first.staleness]
                length = max(length, _usual_length(fresh, group, examples))
            self._first_lengths[key] = length
        return self._first_lengths[key]

    def _has_values(self, group: str) -> bool:
        """Returns whether clients send this group's values, and not deltas. Values are measured
        from the present model. So a stale update is long if the model has gone far, and short if
        the model has gone the same way.
        """
        return group == "non_trainable" or (group == "trainable" and self._sends == "weights")

    def _scale(self, group: str, model: Tensors) -> float:
        """Returns the length of the model's values in this group. Running variances have another
        unit than weights. A strategy's extras have only the whole model to go by.
        """
        if group not in self._scales:
            own = {key: array for key, array in model.items() if key.startswith(f"{group}/")}
            self._scales[group] = model_norm(own or model)
        return self._scales[group]

    def _length(self, model: Tensors) -> float:
        if self._model_length is None:
            self._model_length = model_norm(model)
        return self._model_length

    def _has_enough(self, name: str) -> bool:
        return sum(len(version.get(name, ())) for version in self._versions) >= ENOUGH

    def _median(self, name: str) -> float:
        """Returns the median of a column in the last versions; 0 if it is empty."""
        if name not in self._medians:
            self._medians[name] = median(np.sort(self._column(name)).tolist() or [0.0])
        return self._medians[name]

    def _longest(self, group: str) -> float:
        if group not in self._maxima:
            self._maxima[group] = float(self._column(group).max(initial=0.0))
        return self._maxima[group]

    def _column(self, name: str) -> Sum:
        return np.concatenate([np.zeros(0), *(v[name] for v in self._versions if name in v)])


def reach(first: float, model: float) -> float:
    """Returns how far unknown data may move a model, for each unit of ``admission.norm_factor``.

    With the default, this is ten times the length of a first update, or three times that of the
    model, because new data can reverse a model.
    """
    return max(0.1 * first, 0.03 * model)


def _usual_length(updates: Iterable[UpdateRecord], group: str, examples: int) -> float:
    """Returns the length that these updates suggest for so many examples; 0 if none has one."""
    peers = [(one.norms[group], one.examples) for one in updates if one.norms.get(group)]
    return RANDOM_WALK.expected(peers, examples) or 0.0


def _columns(records: Sequence[UpdateRecord]) -> dict[str, Sum]:
    """Returns the updates' numbers of examples, and their norms for each group of tensors."""
    columns: dict[str, list[float]] = {_EXAMPLES: [record.examples for record in records]}
    for record in records:
        for group, norm in record.norms.items():
            columns.setdefault(group, []).append(norm)
    return {name: np.array(values, np.float64) for name, values in columns.items()}
