"""Stores the state that clients keep between their turns, such as SCAFFOLD's control variates.

A training produces an update and the client's next state. The client must continue from the state
that belongs to its last *counted* update. If an update does not count, its state must not be used.
So the *server* names the state from which a client continues. A state's name is a hash of the
trainings that led to it (``messages.state_name`` of the previous state, the turn and the base
version)::

    assignment.after = the state that belongs to the client's last counted update

    load(after) ─> train ─> save(name, after) ─> submit (confirmed) ─> ack the turn
                      a                       b                      c

    crash at a, b  There is no update, so the server never names the new state.
    crash at c     The broker delivers the turn again, and the client continues from the same
                   ``after``. With a newer model, this gives another state. The server names the
                   state of the update that it counts.
    update rejected or lost, turn timed out, run stopped before the buffer closed
                   The update does not count, so the client continues from the earlier state.
    two turns of a client at once (one has timed out, or another aggregator issued it)
                   Both turns continue from one state. The second update is rejected as
                   ``superseded``.

So even after a crash, SCAFFOLD's c is the mean of all c_i. For each client, a worker keeps the
state from which the client's newest turn started. The worker also keeps the previous state, because
a restarted aggregator may return to this state. Finally, the worker keeps up to ``SPARE`` newer
states, because the server may name any of these states next. A simulation knows what the server
has decided, and deletes more (``fluffle.simulation.state_cleanup``).

A worker may lack a state, because another machine has made it. The worker then fetches it from the
run (``fluffle.worker.services.state_transfer``). If the run lacks it too, for example because a
killed process had it in its memory, the client starts with a new state, and its update says so.

States stay in memory up to a limit. Further states are in files ``RUN/CLIENT/NAME-AFTER.msgpack``,
and each file is written completely or not at all. If the limit is 0, every state is safely in a
file before its update is sent.
"""

import os
import secrets
import tempfile
import threading
import time
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from fluffle.base.durable_files import sync
from fluffle.base.hard_links import link_or_copy
from fluffle.base.sizes import MIB
from fluffle.schemas import DecodeError, Tensors, UserError
from fluffle.schemas.codec import iter_pack, unpack
from fluffle.schemas.weights.client_states import SUFFIX, TOKEN_FILE

#: A worker keeps at most this number of states that were made from the same earlier state. If a
#: client has answered several timed-out turns, it may have several states with the same earlier
#: state. The server may count any of these answers.
SPARE = 8
#: The number of bytes of states that may stay in memory. This limit applies to runs that need not
#: write each state to disk at once.
MEMORY_BYTES = 256 * MIB

#: The least time between two states of a client, which most file systems can still tell apart.
_TICK_NS = 1000

#: The run's id and the client's name.
_Key = tuple[str, str]


class ClientStates:
    """Stores the states that clients keep from one training to the next. Thread-safe. Several
    workers may use the same folder.
    """

    def __init__(self, folder: Path | None = None, memory_bytes: int = MEMORY_BYTES) -> None:
        """folder: the folder for states, which is created when it is first needed. By default, it
        is a temporary folder, which ``close`` deletes.
        memory_bytes: the limit for tensors in memory. If states need more memory, the states that
        were saved longest ago move to files.
        """
        self._root = folder
        self._temporary: tempfile.TemporaryDirectory[str] | None = None
        self._limit = memory_bytes
        self._lock = threading.RLock()
        #: For each client and name of a state: the name of the previous state, and the state's
        #: tensors.
        self._held: OrderedDict[_Key, dict[str, tuple[str, Tensors]]] = OrderedDict()
        #: Bytes of tensors in memory.
        self.held_bytes = 0

    def load(self, run_id: str, client: str, name: str) -> Tensors | None:
        """Returns the client's state with this name. Returns None if this worker does not have the
        state. The caller must not change the state's arrays.

        Before the client's first update, the state is empty. Raises: UserError if the state cannot
        be read.
        """
        if not name:
            return {}
        key = (run_id, client)
        with self._lock:
            held = self._held.get(key, {})
            return held[name][1] if name in held else self._read(key, name)

    def newest(self, run_id: str, client: str) -> Tensors | None:
        """Returns the client's state after its newest training on this worker, for evaluations. The
        server may not have counted this training.

        The result and the errors are the same as for ``load``.
        """
        return self.load(run_id, client, next(reversed(self.names(run_id, client)), ""))

    def save(self, run_id: str, client: str, name: str, state: Tensors, after: str) -> None:
        """Save the state that a client has after a training. after: the name of the client's
        previous state. Saving a state twice is harmless.

        Raises: UserError if the state cannot be written.
        """
        with self._lock:
            self.put(run_id, client, name, state, after)
            for old in _obsolete_states(self.names(run_id, client), after):
                self.drop(run_id, client, old)

    def put(self, run_id: str, client: str, name: str, state: Tensors, after: str) -> None:
        """As ``save``, but keeps all other states of the client."""
        key = (run_id, client)
        with self._lock:
            held = self._held.setdefault(key, {})
            self._held.move_to_end(key)
            self.held_bytes += _size(state) - (_size(held[name][1]) if name in held else 0)
            held[name] = after, state
            while self._held and self.held_bytes > self._limit:
                self._spill(next(iter(self._held)))

    def put_file(self, run_id: str, client: str, name: str, file: Path, after: str) -> None:
        """As ``put``, for a state in a file like those that ``file`` returns. The file stays."""
        key = (run_id, client)
        with self._lock:
            if key in self._held:  # states in memory count as newer than those in files
                self._spill(key)
            with self._new_file(key, f"{name}-{after}") as temporary:
                link_or_copy(file, temporary)

    def file(self, run_id: str, client: str, name: str) -> Path | None:
        """Returns the file of this state. Returns None if the state is in memory, or is missing.

        Such a file is replaced or deleted, but never changed. So a hard link keeps the state.
        """
        key = (run_id, client)
        with self._lock:
            if name in self._held.get(key, {}):
                return None
            return next(iter(self._paths(key, name)), None)

    @property
    def folder(self) -> Path:
        """The folder in which the files are or will be. It may not exist yet."""
        return self._root or Path(tempfile.gettempdir())

    def clients(self, run_id: str) -> list[str]:
        """Returns the clients that have saved a state in this run."""
        with self._lock:
            clients = {client for run, client in self._held if run == run_id}
            if self._root is not None:
                clients |= {path.name for path in (self._root / run_id).glob("*")}
        return sorted(clients)

    def size(self, run_id: str) -> int:
        """Returns about how many bytes the states of a run have, in memory and in files."""
        with self._lock:
            paths = (self._root / run_id).glob(f"*/*{SUFFIX}") if self._root else ()
            return self.held_bytes + sum(path.stat().st_size for path in paths)

    def names(self, run_id: str, client: str) -> dict[str, str]:
        """Returns the names of the client's states, oldest first, each with the name of the
        previous state.
        """
        key = (run_id, client)
        with self._lock:
            paths = sorted(self._paths(key, "*"), key=_written_at)
            files = dict(path.name.removesuffix(SUFFIX).split("-") for path in paths)
            return files | {name: after for name, (after, _) in self._held.get(key, {}).items()}

    def drop(self, run_id: str, client: str, name: str) -> None:
        """Delete the client's state with this name."""
        key = (run_id, client)
        with self._lock:
            if name in (held := self._held.get(key, {})):
                self.held_bytes -= _size(held.pop(name)[1])
            for path in self._paths(key, name):
                path.unlink(missing_ok=True)

    def drop_unless_from(self, run_id: str, client: str, after: str) -> None:
        """Delete the client's states, except those that were made from the state ``after``."""
        with self._lock:
            for name, made_from in self.names(run_id, client).items():
                if after not in (name, made_from):
                    self.drop(run_id, client, name)

    def has_token(self, token: str) -> bool:
        """Returns whether this is the folder into which a leader has written this token."""
        if not token or self._root is None:
            return False
        with suppress(OSError):
            return (self._root / TOKEN_FILE).read_bytes() == token.encode()
        return False

    def close(self) -> None:
        """Write all states from memory to files. If the folder is temporary, delete it instead."""
        with self._lock:
            while self._held and self._root is not None and self._temporary is None:
                self._spill(next(iter(self._held)))
            self._held.clear()
            if self._temporary is not None:
                self._temporary.cleanup()

    # ---- files

    def _paths(self, key: _Key, name: str) -> list[Path]:
        if self._root is None:
            return []
        return list(self._root.joinpath(*key).glob(f"{name}-*{SUFFIX}"))

    def _spill(self, key: _Key) -> None:
        for name, (after, state) in self._held[key].items():
            self._write(key, f"{name}-{after}", state)
        self.held_bytes -= sum(_size(state) for _, state in self._held.pop(key).values())

    def _write(self, key: _Key, stem: str, state: Tensors) -> None:
        with self._new_file(key, stem) as temporary, temporary.open("wb") as file:
            file.writelines(iter_pack({}, state))
            if not self._limit:
                file.flush()
                sync(file.fileno())

    @contextmanager
    def _new_file(self, key: _Key, stem: str) -> Iterator[Path]:
        """Yields a path. The file that the caller makes there becomes the client's newest state."""
        if self._root is None:
            self._temporary = tempfile.TemporaryDirectory(prefix="fluffle-")
            self._root = Path(self._temporary.name)
        path = self._root.joinpath(*key, stem + SUFFIX)
        temporary = path.with_suffix(f".{secrets.token_hex(4)}.tmp")
        try:
            path.parent.mkdir(
                mode=0o700, parents=True, exist_ok=True
            )  # states reveal something about the data
            yield temporary
            # The times order a client's states. A file system's own clock is too coarse, and any
            # clock may be set back.
            newest = max(map(_written_at, self._paths(key, "*")), default=0)
            os.utime(temporary, ns=(max(time.time_ns(), newest + _TICK_NS),) * 2)
            temporary.rename(path)
        except OSError as error:
            with suppress(OSError):
                temporary.unlink()
            raise UserError(
                f"cannot keep the state of client {key[1]} in {path.parent}: {error.strerror}"
            ) from error

    def _read(self, key: _Key, name: str) -> Tensors | None:
        try:
            for path in self._paths(key, name):
                return unpack(path.read_bytes())[1]
        except FileNotFoundError, DecodeError:  # a damaged file counts as lost
            return None
        except OSError as error:
            raise UserError(
                f"cannot read the state of client {key[1]} in {self._root}: {error.strerror}"
            ) from error
        return None


def _written_at(path: Path) -> int:
    with suppress(FileNotFoundError):  # another worker may have deleted the file
        return path.stat().st_mtime_ns
    return 0


def _obsolete_states(kept: dict[str, str], after: str) -> list[str]:
    """Returns the states that are no longer needed. ``after``: the state from which the client
    continues, as the server has decided.
    """
    before = kept.get(after)
    older = None if before is None else kept.get(before)
    gone = [
        name
        for name, made_from in kept.items()
        if older is not None and name != before and older in (name, made_from)
    ]
    gone += [name for name, made_from in kept.items() if made_from == after][:-SPARE]
    # If other workers also train the client, this worker lacks some states, and cannot follow the
    # chain from state to state. So limit the number of all other states, too.
    return gone + [name for name in kept if name not in (after, before)][: -2 * SPARE]


def _size(state: Tensors) -> int:
    return sum(array.nbytes for array in state.values())
