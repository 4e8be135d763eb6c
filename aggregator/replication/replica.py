"""Keeps a ledger on several hosts. One host leads, the other hosts follow, and any host can take
over.

Every change is an entry in one log on the broker, which all hosts read in the same order. An entry
names its predecessor. An entry is **valid only if its predecessor is the last valid entry**, and
every reader checks this in the same way. An invalid entry changes nothing on any host. A leader
reads each of its own entries back from the log. If the entry is invalid, another host has replaced
this leader::

    leader   BEGIN, statements ── append ── read back ─┬─ valid ────── COMMIT ── acks ── publish
                                                       └─ invalid ──── ROLLBACK, StaleLeader
    others   read ── files ── BEGIN, the same statements, the position in the log, COMMIT

Each folder has the state of the log at some moment, even if the leader is killed::

    killed before the append     no host has the change: the next leader gets the updates again
    .. before it is read back    if the entry is in the log, repeated updates are recognised
    .. before COMMIT             the entry is in the log: the folder gets it after the restart
    .. before the acks           the next leader gets the updates again, and recognises them
    .. before the publish        the next leader publishes its newest version

The states of a host that starts, or returns::

    in step  -- the next entry -------------------------> in step: its changes are applied here
    in step  -- an entry with an older number ----------> in step: invalid, or delivered twice
    in step  -- a later entry without its predecessor --> astray: entries between are missing
    astray   -- a copy of this run's folder ------------> in step: the folder becomes the copy
    any      -- lead --> reads to the end, and appends an entry without changes: once that is
                         valid, later entries of the earlier leader are invalid

From time to time, the leader appends a copy of its folder, long before the broker drops the
previous copy. A log belongs to one run at a time. A run's name is the name of its folder. An
aggregator can begin another run in the log only after the first run has ended.
"""

import fcntl
import logging
import os
import secrets
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import chain
from pathlib import Path
from types import MappingProxyType

from fluffle.aggregator.ledger.change_capture import RecordingConnection, WatchedStore
from fluffle.aggregator.ledger.disk import make_folder
from fluffle.aggregator.ledger.leader_file import LeaderFile
from fluffle.aggregator.ledger.weights_store import StaleLeader
from fluffle.aggregator.replication.log_entry import (
    ENTRY,
    FILE,
    LogEntry,
    LogPosition,
    file_messages,
    reassemble_entry,
)
from fluffle.aggregator.replication.mirror import FolderMirror, is_over, position_of, set_position
from fluffle.base.sizes import MIB, human_bytes
from fluffle.broker import Log
from fluffle.broker.topology import LEDGER_MAX_BYTES
from fluffle.schemas import UserError
from fluffle.schemas.codec import Buffer

_log = logging.getLogger(__name__)

#: The leader appends the next copy of its folder after this number of entries or bytes. The limit
#: in bytes is at least four times the size of the last copy. The log has room for two copies and
#: the entries between them.
COPY_ENTRIES = 10_000
COPY_BYTES = 64 * MIB
LARGEST_COPY = LEDGER_MAX_BYTES // 4
MAX_BETWEEN = LEDGER_MAX_BYTES // 8 * 3
#: How many times a host tries to lead. An attempt can fail, because the earlier leader appends
#: entries until it notices that another host has replaced it.
_TRIES = 5
_LOOK_UP_S = 0.05
#: How many seconds to wait for a confirmed entry. If the entry does not arrive within this time,
#: the log was deleted, so the leader appends the entry again.
_AGAIN_S = 10.0


class Replica:
    """Keeps the run folder on this host equal to the leader's folder. When this host leads, the
    replica sends all changes to the other hosts.
    """

    def __init__(self, folder: Path, open_log: Callable[[int], Log]) -> None:
        """open_log: a function that opens the log. Its argument is the place after which reading
        begins.

        Raises: UserError if another aggregator uses the folder.
        """
        make_folder(folder)
        self._lock: int | None = _lock(folder)
        self._folder = folder
        self._run = folder.absolute().name
        self._mirror = FolderMirror(folder)
        # As long as a standby follows it, a run goes on.
        self._leader_file = LeaderFile(folder)
        self.store = WatchedStore(folder)
        #: The last valid entry. None if this entry is not known.
        self._at = position_of(self._mirror.db)
        #: Whether the folder has all valid entries.
        self._in_step = self._at is not None
        #: Whether entries have arrived that this host cannot apply, because earlier entries are
        #: missing here.
        self._missed = False
        #: The name of the run that the log contains, and whether this run has ended.
        self._holds: tuple[str, bool] | None = None
        self._log = open_log(self._at.place if self._at else -1)
        #: The parts of entries that have not arrived completely.
        self._parts: dict[str, dict[int, Buffer]] = {}
        #: The number of entries and of bytes in the log since the last copy of the folder. None if
        #: no copy was seen.
        self._since: tuple[int, int] | None = None
        self._copy_bytes = 0
        #: The id of the last entry that this host appended; whether this entry was read back;
        #: whether a transaction waits for this entry.
        self._own = ""
        self._is_back = False
        self._in_transaction = False
        self._leads = False
        self._failure: Exception | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="replica", daemon=True)
        self._thread.start()

    # ---- while another host leads

    def check(self) -> None:
        """Check that this host can continue. Raises: StaleLeader if another host leads instead of
        this one. If an error has stopped the copying of the leader's changes, raises that error.
        """
        if self._failure is not None:
            raise self._failure
        while self._leads and self._read(0.0):
            pass

    def _follow(self) -> None:
        try:
            while not self._stop.is_set():
                self._read(_LOOK_UP_S)
        except Exception as error:
            self._failure = error

    def lead(self) -> None:
        """Begin to lead: apply all changes that are already in the log. After this, further changes
        by the previous leader are invalid.

        The connection to the broker must hold the leader's lock. Raises: UserError, StaleLeader.
        """
        self._stop.set()
        self._thread.join()
        self.check()
        for _ in range(_TRIES):
            if not self._in_step:
                # This entry is never valid. When it is read back, all earlier entries were read.
                self._append(LogEntry(secrets.token_hex(8), "", 0))
            if self._in_step:
                counts = self._append(self._next())
            else:
                self._refuse_to_begin()
                counts = self._copy()
            if counts:
                self._leads = True
                self.tend()
                return
        raise StaleLeader("other aggregators also write to the log")

    def _refuse_to_begin(self) -> None:
        """Check that this host does not replace an unfinished run when it begins to lead."""
        if self._missed:
            raise UserError(
                "this host does not have the whole run: the broker's log has only the run's latest "
                "changes. First start the aggregator on the host that was the last leader"
            )
        if self._holds is not None and not self._holds[1]:
            raise UserError(
                f"the broker's log contains the run {self._holds[0]}, which has not ended. To "
                "continue this run, choose an --out with that name. To discard the run, delete the "
                "log's queue."
            )

    # ---- while this host leads

    def record(self, db: RecordingConnection) -> None:
        """Send the changes of a transaction to the other hosts, as ``Replicator`` describes."""
        if not db.changes:
            return
        before = position_of(db)
        store = self.store
        if before is None:
            raise StaleLeader("the run was started in this folder without --replicate")
        entry = replace(
            self._next(before, is_over(db)),
            statements=db.changes,
            gone=store.discarded,
            files=[*store.written],
        )
        self._in_transaction = True
        try:
            counts = self._append(entry, store.written)
        finally:
            self._in_transaction = False
        if not counts or self._at is None:
            raise StaleLeader("another aggregator leads now")
        set_position(db, self._at)
        store.written = {}
        store.discarded = []

    def tend(self) -> None:
        """If the last complete copy of the folder in the log is old, append a new copy. Call this
        method between transactions.
        """
        entries, size = self._since or (COPY_ENTRIES, 0)
        most = min(max(COPY_BYTES, 4 * self._copy_bytes), MAX_BETWEEN)
        if (entries >= COPY_ENTRIES or size >= most) and not self._copy():
            raise StaleLeader("another aggregator leads now")

    def close(self) -> None:
        """Stop, and let other processes use the folder. A second call does no harm."""
        self._stop.set()
        self._thread.join()
        if self._lock is not None:
            self._mirror.close()
            self._leader_file.close()
            os.close(self._lock)
            self._lock = None

    # ---- inside

    def _next(self, after: LogPosition | None = None, over: bool | None = None) -> LogEntry:
        """Returns a new entry for the log. The new entry follows the last valid entry, and contains
        no changes yet.
        """
        at = after or self._at
        before, number = (at.id, at.number) if at is not None else ("", 0)
        over = is_over(self._mirror.db) if over is None else over
        return LogEntry(secrets.token_hex(8), before, number + 1, self._run, over)

    def _copy(self) -> bool:
        """Append a copy of the folder. Returns whether the entry that has the copy is valid."""
        with self._mirror.copied() as files:
            size = sum(path.stat().st_size for path in files.values())
            if size > LARGEST_COPY:
                raise UserError(
                    f"the run now has {human_bytes(size)}, but its copy in the broker's log can "
                    f"have at most {human_bytes(LARGEST_COPY)}. Nothing is lost: run the same "
                    "command without --replicate"
                )
            names = [*files]
            entry = replace(self._next(), files=names, database=names[0], size=size)
            return self._append(entry, files)

    def _append(self, entry: LogEntry, files: Mapping[str, Path] = MappingProxyType({})) -> bool:
        """Append the files of an entry, then the entry itself, and read the entry back. Returns
        whether the entry is valid.
        """
        self._own = entry.id
        self._is_back = False
        while not self._is_back:
            parts = (file_messages(self._run, entry.id, path, name) for name, path in files.items())
            self._log.append(chain(chain.from_iterable(parts), entry.messages()))
            while not self._is_back and self._read(_AGAIN_S):
                pass
        return self._at is not None and self._at.id == entry.id

    def _read(self, timeout_s: float) -> bool:
        """Read one message. Returns False if no message arrives in time."""
        read = self._log.read(timeout_s)
        if read is None:
            return False
        place, message = read
        if self._since is not None:
            self._since = self._since[0], self._since[1] + message.size
        if message.type == FILE:
            if message.headers["run"] == self._run and message.message_id != self._own:
                self._mirror.put(message)
        elif (
            message.type == ENTRY and (entry := reassemble_entry(message, self._parts)) is not None
        ):
            self._judge(entry, place)
        return True

    def _judge(self, entry: LogEntry, place: int) -> None:
        """Decide whether an entry is valid, and apply it."""
        at = self._at
        ours = entry.id == self._own
        self._is_back = self._is_back or ours
        follows = at is not None and entry.after == at.id
        if entry.number == 0 or (at is not None and not follows and entry.number <= at.number):
            return
        if self._leads and not ours:
            raise StaleLeader("another aggregator leads now")
        if not follows and not entry.database:
            self._at = None
            self._in_step = False
            self._missed = True
            return
        self._count(entry, at is not None and place <= at.place)
        self._at = LogPosition(entry.number, entry.id, place)
        self._holds = (entry.run, entry.over)
        self._missed = False
        if self._in_transaction:
            return  # the transaction stores its position itself
        if entry.run != self._run:
            self._in_step = False
        elif ours or (self._in_step and follows):
            self._mirror.apply(entry, self._at)
            self._in_step = True
        elif entry.database:
            self._mirror.replace(entry, self._at)
            self._in_step = True
            _log.info(
                f"{self._folder} now has the run up to entry {entry.number} of the broker's log"
            )

    def _count(self, entry: LogEntry, begun_anew: bool) -> None:
        """Count this entry, because the leader appends a copy of its folder after a certain number
        of entries.
        """
        if entry.database:
            self._since = (0, 0)
            self._copy_bytes = entry.size
        elif begun_anew:
            self._since = None  # the log was deleted or truncated, perhaps with its copy
        elif self._since is not None:
            self._since = self._since[0] + 1, self._since[1]


def _lock(folder: Path) -> int:
    """Lock the folder, and return the lock's file descriptor. Raises: UserError if another
    aggregator uses the folder.
    """
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise UserError(
            f"another aggregator already stores its copy in {folder}. Run each aggregator on its "
            "own host, and give each one its own folder"
        ) from None
    return descriptor
