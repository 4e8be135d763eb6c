"""Names a site whose updates count, but harm the model. It decides nothing.

An honest site with other data looks much like a broken one, so only these two signs count:

- A site sends the change of its weights in place of the weights. What it sends is then much shorter
  than the model. And when the model moves, the gap between the others' updates and its own grows
  by exactly this move, while the gap to an honest site stays.
- Most sites find the new versions clearly worse on their held-out rows, their training loss has
  risen, and one site moves the model much more than any other. Its own verdict tells other data
  from nonsense.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping

import numpy as np

from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.arithmetic.trajectory import sample
from fluffle.schemas import ClientUpdate, Tensors

#: Weights are short below this part of the model's length.
_SHORT = 0.75
#: An update stands out if its length times its examples is so many times that of any other.
_LONGER = 1.5
#: A loss has risen if it exceeds its lowest value on the same rows by this part.
_RISE = 0.25
#: Even nonsense sometimes improves a model, so harm in so many of the last rounds is enough.
_HARMFUL, _ROUNDS = 2, 8

SENDS_CHANGE = (
    "seems to send the change of its weights, which pulls the model towards zero; it must send "
    "the weights themselves"
)
_HARMS = "moves the model most, and most sites find the new versions clearly worse"
_HAS_OTHER_DATA = f"{_HARMS}; they fit its own rows, so compare these with the others' rows"
_SENDS_NONSENSE = f"{_HARMS}, as it does itself; check its rows and its training"


class Suspects:
    """Compares the sites' updates of each version."""

    def __init__(self, send_change: Iterable[str]) -> None:
        #: The ledger keeps these sites, because a model that no longer moves cannot show them.
        self.send_change = {*send_change}
        #: For each suspect, the rest of a sentence that begins with its name.
        self.found: Mapping[str, str] = dict.fromkeys(self.send_change, SENDS_CHANGE)
        self._version = -1
        #: A sample of this version, and each update from it with a sample of its change.
        self._model: Sum = np.zeros(0)
        self._round: dict[str, tuple[UpdateRecord, Sum]] = {}
        #: For each site with short weights: the gap and the model when they became short.
        self._since: dict[str, tuple[Sum, Sum]] = {}
        #: Each site's edition, and its lowest training loss on these rows.
        self._lowest: dict[str, tuple[int | None, float]] = {}
        #: For each of the last rounds: the site that has harmed, and whether it has refused, too.
        self._harms: deque[tuple[str, bool] | None] = deque(maxlen=_ROUNDS)

    def count(self, update: ClientUpdate, record: UpdateRecord, model: Tensors) -> None:
        """Note a site's update that counts. model: the newest version."""
        if record.staleness or update.packed_submodel is not None:
            return
        if record.base_version != self._version:
            if len(self._round) > 1:
                self._compare_changes()
                self.found = self._harmful() | dict.fromkeys(self.send_change, SENDS_CHANGE)
            self._version, self._model, self._round = record.base_version, sample(model, model), {}
        values = sample(update.tensors, model)
        change = values - self._model if update.sends == "weights" else values
        self._round[update.client] = record, change

    def _compare_changes(self) -> None:
        length, model = np.linalg.norm, self._model
        total = sum(change for _, change in self._round.values())
        for site, (_, change) in self._round.items():
            if length(model + change) >= _SHORT * length(model):
                self._since.pop(site, None)
                self.send_change.discard(site)
                continue
            gap = (total - change) / (len(self._round) - 1) - change
            first_gap, first_model = self._since.setdefault(site, (gap, model))
            move = model - first_model
            if length(gap - first_gap - move) < length(move) / 2:
                self.send_change.add(site)

    def _harmful(self) -> dict[str, str]:
        records = {site: record for site, (record, _) in self._round.items()}
        refusing = {s for s, r in records.items() if r.version_in_use not in (None, self._version)}
        lengths = Counter(
            {s: r.examples * float(np.linalg.norm(c)) for s, (r, c) in self._round.items()}
        )
        risen = {site for site, record in records.items() if self._has_risen(record)}
        (site, longest), (_, second) = lengths.most_common(2)
        is_worse = 2 * len((refusing & risen) - {site}) >= len(records)
        is_harmful = is_worse and longest > _LONGER * second
        self._harms.append((site, site in refusing) if is_harmful else None)
        harms = [*filter(None, self._harms)]
        times = Counter(name for name, _ in harms)
        return {
            name: _SENDS_NONSENSE if agrees else _HAS_OTHER_DATA
            for name, agrees in harms
            if times[name] >= _HARMFUL
        }

    def _has_risen(self, update: UpdateRecord) -> bool:
        """Few held-out rows can make a version seem worse, if the model hardly changes."""
        if (loss := update.metrics.get("loss")) is None:
            return True
        edition, lowest = self._lowest.get(update.client, (None, loss))
        lowest = min(lowest, loss) if edition == update.data_edition else loss
        self._lowest[update.client] = update.data_edition, lowest
        return loss > lowest + _RISE * abs(lowest)
