"""What the strategy ``balanced`` remembers of each client, and where a state has it.

cache/<entry>/…       the client's last update, with its ``DeltaFacts`` and two samples
buffer/new/<entry>/…  the mean of the client's updates in the open buffer
server/gone/<entry>   a site that has left the run, until the next version forgets it

The ledger keeps the deltas in its cache files, and records when a site has left. Time is measured
in rounds. So a replay gives the same bytes, whoever has joined or left. Large deltas are
not in memory, so code that reads them calls ``release_pages``.
"""

from collections.abc import Iterable
from dataclasses import astuple, dataclass, field

import numpy as np

from fluffle.aggregator.disk_space import Disk
from fluffle.aggregator.mapped_tensors import release_pages, spill_to_disk
from fluffle.aggregator.strategies.arithmetic.state_operations import entry_of, is_exact
from fluffle.aggregator.strategies.arithmetic.summation import Sum, blocks, cast_like
from fluffle.aggregator.strategies.base import State
from fluffle.schemas import ClientUpdate, Tensors
from fluffle.schemas.rows import WATCHED_VALUES
from fluffle.schemas.tensors import Array, model_groups

#: The size of an entry's two samples.
SAMPLE_BYTES = 2 * 8 * WATCHED_VALUES

NEW = "buffer/new/"
_CACHE = "cache/"
_GONE = "server/gone/"
_FACTS = "note"
_DELTA = "sample"
_BASE = "base"


@dataclass(frozen=True, slots=True)
class DeltaFacts:
    """The facts of a client's last update."""

    #: 0 if the client is forgotten.
    examples: float
    #: The round in which it has arrived, and by how many rounds it was late.
    round: float
    lag: float
    #: The L2 norm of the delta.
    length: float


@dataclass(frozen=True, slots=True)
class LastDelta:
    """A client's entry. Without tensors, the entry does not move the model."""

    facts: DeltaFacts
    tensors: Tensors = field(default_factory=dict)
    #: Samples of the delta, and of the version from which the client trained.
    sample: Sum = field(default_factory=lambda: np.zeros(0))
    base: Sum = field(default_factory=lambda: np.zeros(0))

    def state(self, entry: str) -> State:
        """Returns the entry as arrays of a strategy's state."""
        arrays = {_FACTS: np.array(astuple(self.facts)), _DELTA: self.sample, _BASE: self.base}
        return {f"{_CACHE}{entry}/{key}": a for key, a in (self.tensors | arrays).items()}


@dataclass(frozen=True, slots=True)
class NewDelta:
    """The mean of a client's updates in the open buffer, with the facts of the newest one."""

    tensors: Tensors
    examples: float
    staleness: float
    updates: float


def last_deltas(state: State) -> dict[str, LastDelta]:
    """Returns the entries of all clients that have counted."""
    found = {}
    for entry, arrays in _by_entry(state, _CACHE).items():
        facts = DeltaFacts(*arrays.pop(_FACTS).tolist())
        sample = np.asarray(arrays.pop(_DELTA), np.float64)
        base = np.asarray(arrays.pop(_BASE), np.float64)
        found[entry] = LastDelta(facts, arrays, sample, base)
    return found


def with_entries(state: State, changed: dict[str, LastDelta]) -> State:
    """Returns the arrays of all entries, with these entries replaced. The other arrays stay the
    same objects, so the ledger does not write them again.
    """
    arrays = {
        key: array
        for key, array in state.items()
        if key.startswith(_CACHE) and key.split("/")[1] not in changed
    }
    for entry, last in changed.items():
        arrays |= last.state(entry)
    return arrays


def add_new(state: State, update: ClientUpdate, staleness: int, disk: Disk | None = None) -> State:
    """Add an update to the open buffer. Integers and booleans come from the newest update.
    disk: where a large update is kept.
    """
    prefix = f"{NEW}{entry_of(update.client)}/"
    updates = 1.0 + (float(state[prefix + _FACTS][-1]) if prefix + _FACTS in state else 0.0)
    tensors = model_groups(update.tensors)
    for key, array in tensors.items():
        if updates > 1 and not is_exact(key, array):
            tensors[key] = _mean_with(state[prefix + key], array, updates)
    folder = (disk.weights_folder or disk.folder) if disk else None
    # A view would keep the whole message in memory.
    tensors = spill_to_disk(tensors, folder, is_named=bool(disk and disk.weights_folder))
    state |= {prefix + key: array for key, array in tensors.items()}
    state[prefix + _FACTS] = np.array([update.examples, staleness, updates], np.float64)
    return state


def _mean_with(mean: Array, newest: Array, updates: float) -> Array:
    """Returns the mean of this many arrays. mean: that of all but the newest."""
    before, last = mean.reshape(-1), newest.reshape(-1)
    now = np.empty_like(last)
    for part in blocks(now.size):
        earlier = before[part].astype(np.float64)
        change = last[part].astype(np.float64) - earlier
        now[part] = cast_like(earlier + change / updates, now[part])
        release_pages([before[part]])
    return now.reshape(newest.shape)


def new_deltas(state: State) -> dict[str, NewDelta]:
    """Returns what each client has in the open buffer."""
    found = {}
    for entry, arrays in _by_entry(state, NEW).items():
        examples, staleness, updates = arrays.pop(_FACTS).tolist()
        found[entry] = NewDelta(arrays, examples, staleness, updates)
    return found


def mark_departed(state: State, sites: Iterable[str]) -> State:
    """Returns a state whose next version forgets these sites."""
    return state | {_GONE + entry_of(site): np.array(True) for site in sites}


def pop_departed(state: State) -> set[str]:
    """Remove the marks of ``mark_departed`` from the state. Returns their entries."""
    keys = [key for key in state if key.startswith(_GONE)]
    for key in keys:
        del state[key]
    return {key.removeprefix(_GONE) for key in keys}


def _by_entry(state: State, prefix: str) -> dict[str, Tensors]:
    """Returns the arrays of each entry, in an order that does not depend on a restart."""
    entries: dict[str, Tensors] = {}
    for key, array in state.items():
        if key.startswith(prefix):
            entry, _, name = key[len(prefix) :].partition("/")
            entries.setdefault(entry, {})[name] = array
    return dict(sorted(entries.items()))
