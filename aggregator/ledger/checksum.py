"""The seal of a closed ledger: the hash of its file, in ``ledger.sha256``.

SQLite's write-ahead log has checksums, but its database file has no checksums. So a flipped bit in
a time, a count or a name may go unnoticed. A ledger is therefore sealed when it is closed. A
process that opens the ledger for writing first removes the seal, durably::

    open    -- closed, and SQLite has merged its log ------> sealed
    sealed  -- opened for writing, and unchanged ----------> open
    sealed  -- opened for writing, but changed ------------> refused, and still sealed

A seal is ignored if the write-ahead log beside the ledger is not empty: then the aggregator was
killed. It is also ignored if the ledger's epoch is newer than the seal's epoch: then an earlier
release, which makes no seals, has changed the ledger. ``ledger.sha256`` has the format of
``sha256sum --check``, with the epoch in a comment.
"""

import hashlib
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from fluffle.aggregator.ledger.reader import DamagedLedger
from fluffle.aggregator.ledger.wal_check import LogState, examine_log
from fluffle.base.durable_files import replace_file, sync_folder

SEAL = "ledger.sha256"


def seal(ledger: Path, durable: bool = True) -> None:
    """Store the hash of a ledger that was just closed. The next process that opens the ledger can
    then notice changes. Does nothing if another process has the ledger open, or if the disk is
    full.
    """
    if _is_open(ledger):
        return
    with suppress(OSError):  # the run is complete without a seal
        text = f"# epoch {_epoch(ledger)}\n{hash_of(ledger)}  {ledger.name}\n"
        replace_file(ledger.with_name(SEAL), text, durable)


def is_sealed(ledger: Path) -> bool:
    """Returns whether the ledger was closed, and was not opened for writing after that."""
    return ledger.with_name(SEAL).exists() and not _is_open(ledger)


def change_since_seal(ledger: Path) -> str | None:
    """If somebody has changed a ledger since an aggregator closed it, returns a description of the
    change; otherwise None.
    """
    place = ledger.with_name(SEAL)
    with suppress(FileNotFoundError):
        sealed = place.read_bytes()
        epoch, _, digest = sealed.removeprefix(b"# epoch ").partition(b"\n")
        if digest.startswith(hash_of(ledger).encode()) or _is_open(ledger):
            return None
        led_since = epoch.isdigit() and _epoch(ledger) > int(epoch)
        # Read the seal again, because an aggregator may have begun to write in the meantime.
        if not led_since and place.read_bytes() == sealed:
            return (
                f"the hash of the ledger differs from the hash in {SEAL}; if you changed the "
                f"ledger yourself, delete {SEAL}"
            )
    return None


def break_seal(ledger: Path, durable: bool = True) -> LogState:
    """Check that a ledger is not damaged. Then delete its stored hash, because the ledger will now
    be changed. Returns the state of SQLite's write-ahead log.

    Raises: DamagedLedger, OSError.
    """
    log = examine_log(ledger)
    if (damage := log.damage or change_since_seal(ledger)) is not None:
        raise DamagedLedger(ledger, damage)
    place = ledger.with_name(SEAL)
    if place.exists():
        place.unlink()
        if durable:
            sync_folder(place.parent)
    return log


def _is_open(ledger: Path) -> bool:
    log = ledger.with_name(f"{ledger.name}-wal")
    with suppress(FileNotFoundError):  # reading a closed ledger makes an empty log for a moment
        return log.stat().st_size > 0
    return False


def _epoch(ledger: Path) -> int:
    """Returns the ledger's epoch, a number that grows each time an aggregator begins to lead the
    run. Returns 0 if the ledger has no readable epoch.
    """
    where = f"{ledger.absolute().as_uri()}?mode=ro&immutable=1"
    with suppress(sqlite3.DatabaseError, ValueError):
        with closing(sqlite3.connect(where, uri=True)) as db:
            row = db.execute("SELECT value FROM meta WHERE key = 'epoch'").fetchone()
        return int(row[0]) if row else 0
    return 0


def hash_of(path: Path) -> str:
    """Returns the SHA-256 hash of a file's contents."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
