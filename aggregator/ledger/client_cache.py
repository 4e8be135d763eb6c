"""Stores a strategy's arrays for each client (``cache/<entry>/…``). Each entry has its own file.

A version changes only a few entries, but all entries together are as large as one model for each
client. So a version writes only the entries whose arrays the strategy has replaced. (A strategy
never changes these arrays in place.) The version's transaction stores the names of the new files.
"""

from __future__ import annotations

from collections.abc import Iterable

from fluffle.aggregator.ledger.weights import Store
from fluffle.aggregator.strategies.base import State
from fluffle.schemas import Tensors, UserError

PREFIX = "cache/"


class CacheFiles:
    """Writes a strategy's arrays for each client to files, and remembers which arrays the files
    already contain.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._written: dict[str, Tensors] = {}

    def write_new(self, state: State, version: int, epoch: int) -> dict[str, str]:
        """Write the arrays of each client whose arrays have changed. Returns the new files by
        client.

        Raises: UserError if the disk is full.
        """
        files = {}
        for entry, tensors in _entries(state).items():
            before = self._written.get(entry, {})
            if any(before.get(key) is not array for key, array in tensors.items()):
                files[entry] = self._store.write(f"cache_{entry}", version, epoch, tensors)
                self._written[entry] = tensors
        return files

    def remember(self, state: State) -> None:
        """Mark the arrays in this state as written, because the files already contain them."""
        self._written = _entries(state)


def read_entries(store: Store, names: Iterable[str], version: int) -> State:
    """Returns the clients' arrays from these files, read-only. Raises: UserError."""
    state: State = {}
    for name in names:
        try:
            arrays = store.read(name)
        except UserError as error:
            raise UserError(
                f"{error}. The file has what the strategy remembers of one client. Restore it from "
                f"a backup, or begin a new run from this run's model: fluffle rollback "
                f"{store.folder.parent} --version {version} --out NEW_FOLDER"
            ) from error
        for key, array in arrays.items():
            array.flags.writeable = False
            state[key] = array
    return state


def _entries(state: State) -> dict[str, Tensors]:
    entries: dict[str, Tensors] = {}
    for key, array in state.items():
        if key.startswith(PREFIX):
            entries.setdefault(key.split("/")[1], {})[key] = array
    return entries
