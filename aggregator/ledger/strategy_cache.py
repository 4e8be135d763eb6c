"""Stores a strategy's arrays for each client (``cache/<entry>/…``). Each entry has its own file.

A version changes only a few entries, but all entries together are as large as one model for each
client. So a version writes only the entries whose arrays the strategy has replaced. A user's
strategy may also change them in place, so the hashes of its entries are compared. The version's
transaction stores the names of the new files. A simulation writes those of a built-in strategy only
with its checkpoints.

A large delta of balanced is only in a file (``mapped``), which has a row of its own. The names in
this file have no prefix. So the file to which an update was spilled on arrival serves first a saved
open buffer and then the cache, and the update is written only once.
"""

from collections.abc import Collection, Mapping

from fluffle.aggregator.ledger.weights_store import WeightsStore
from fluffle.aggregator.mapped_tensors import is_large, is_mapped, release_pages
from fluffle.aggregator.strategies.base import State
from fluffle.aggregator.strategies.methods.balanced.cache_entries import NEW
from fluffle.aggregator.strategies.methods.balanced.strategy import has_delta_cache
from fluffle.schemas import Tensors, UserError, tensors_sha256
from fluffle.schemas.tensors import Array, model_groups

PREFIX = "cache/"
#: How the rows of the open buffer begin in the ledger, and how those of large deltas end. No entry
#: has a slash.
OPEN = "new/"
DELTA = "/delta"
#: A key in a simulation's ledger, if its strategy has entries. They may be in no file.
HAS_CACHE = "has_cache"


class CacheFiles:
    """Writes a strategy's arrays for each client to files, and remembers which arrays the files
    already contain.
    """

    def __init__(self, store: WeightsStore) -> None:
        self._store = store
        self._written: dict[str, Tensors] = {}
        self._hashes: dict[str, str] = {}
        #: Whether the strategy may change the arrays in place.
        self.compares_values = False

    def write_new(self, state: State, version: int, epoch: int) -> dict[str, str]:
        """Write the arrays of each client whose arrays have changed. Returns the new files by
        row, and "" for a row that must go. In ``state``, the files replace the large deltas of
        balanced.

        Raises: UserError if the disk is full.
        """
        files = {}
        entries = _entries(state)
        self._written = {entry: self._written.get(entry, {}) for entry in entries}
        hashes, self._hashes = self._hashes, self._hashes_of(entries)
        for entry in entries:
            tensors = entries[entry]
            before = self._written[entry]
            is_replaced = any(before.get(key) is not tensors.get(key) for key in before | tensors)
            if is_replaced or hashes.get(entry) != self._hashes.get(entry):
                prefix = _prefix(entry)
                delta = _large_delta(tensors, prefix) if has_delta_cache(state) else {}
                rest = {k: a for k, a in tensors.items() if k.removeprefix(prefix) not in delta}
                for row, arrays in ((entry, rest), (entry + DELTA, delta)):
                    kind = f"cache_{row}".replace("/", "_")
                    files[row] = self._store.write(kind, version, epoch, arrays) if arrays else ""
                    release_pages(arrays.values())
                if delta and (mapped := self._store.mapped(files[entry + DELTA])):
                    tensors |= {prefix + key: array for key, array in mapped.items()}
                    state |= tensors
                self._written[entry] = tensors
        return files

    def remember(self, state: State) -> None:
        """Mark the arrays in this state as written, because the files already contain them."""
        self._written = _entries(state)
        self._hashes = self._hashes_of(self._written)

    @property
    def entries(self) -> Collection[str]:
        """The entries of the state that was last written."""
        return self._written.keys()

    def _hashes_of(self, entries: dict[str, Tensors]) -> dict[str, str]:
        return {
            entry: tensors_sha256(tensors)
            for entry, tensors in (entries.items() if self.compares_values else ())
            if any(array.flags.writeable for array in tensors.values())
        }


def make_writable(state: State) -> None:
    """Let a user's strategy change the arrays of ``read_entries`` in place, as before its stop."""
    for key, array in state.items():
        if key.startswith(PREFIX) and not is_mapped(array):
            array.flags.writeable = True


def has_own_file(key: str, array: Array) -> bool:
    """Returns whether an array of the open buffer is saved as an entry."""
    return key.startswith(NEW) and is_mapped(array)


def read_entries(
    store: WeightsStore, files: Mapping[str, str], version: int, on_disk: bool
) -> State:
    """Returns the clients' arrays from the files of these rows, read-only. on_disk: whether large
    ones stay in their files.
    """
    state: State = {}
    for row, name in files.items():
        try:
            arrays = store.read(name)
        except UserError as error:
            raise UserError(
                f"{error}. The file has what the strategy remembers of one client. Restore it from "
                f"a backup, or begin a new run from this run's model: fluffle rollback "
                f"{store.folder.parent} --version {version} --out NEW_FOLDER"
            ) from error
        if on_disk and is_large(arrays):
            arrays = store.mapped(name) or arrays
        prefix = _prefix(row.removesuffix(DELTA)) if row.endswith(DELTA) else ""
        for key, array in arrays.items():
            array.flags.writeable = False
            state[prefix + key] = array
    return state


def _prefix(entry: str) -> str:
    """Returns how the names of an entry's arrays begin in the state."""
    return f"{NEW}{entry.removeprefix(OPEN)}/" if entry.startswith(OPEN) else f"{PREFIX}{entry}/"


def _large_delta(tensors: Tensors, prefix: str) -> Tensors:
    if not is_large(tensors):
        return {}
    return model_groups({key.removeprefix(prefix): array for key, array in tensors.items()})


def _entries(state: State) -> dict[str, Tensors]:
    entries: dict[str, Tensors] = {}
    for key, array in state.items():
        if key.startswith(PREFIX):
            entries.setdefault(key.split("/")[1], {})[key] = array
        elif has_own_file(key, array):
            entries.setdefault(OPEN + key.split("/")[2], {})[key] = array
    return entries
