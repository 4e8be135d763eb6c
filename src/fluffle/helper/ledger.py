"""The helper's ledger: an SQLite file with the sets of updates that were unmasked.

A set is stored with all its ids in one transaction, before the helper answers::

    all ids are new              ──> stored
    the same set again           ──> not changed; the helper computes the same sum again
    an id that is in another set ──> refused, nothing changes

The ledger has no masks and no seeds. A request contains the sealed seeds of its updates. The ledger
identifies each set by a hash, which includes the sealed seeds. The helper's key is in a file beside
the ledger.
"""

import sqlite3
from pathlib import Path

from fluffle.base.durable_files import make_folders, sync_folder
from fluffle.base.key_file import private_key
from fluffle.base.private_folders import keep_private
from fluffle.base.sqlite_journal_mode import journal_mode
from fluffle.schemas import UserError
from fluffle.schemas.secure_masks import Member, public_key

LEDGER = "helper.sqlite"
KEY = "helper.key"
_TABLES = """
CREATE TABLE IF NOT EXISTS sets (
    digest TEXT PRIMARY KEY, run_id TEXT NOT NULL, version INTEGER NOT NULL) STRICT;
CREATE TABLE IF NOT EXISTS unmasked (
    update_id TEXT PRIMARY KEY, client TEXT NOT NULL, weight INTEGER NOT NULL,
    digest TEXT NOT NULL REFERENCES sets) STRICT;
"""


class HelperLedger:
    """The helper's key, and the record of all unmasked updates. Only for one thread."""

    def __init__(self, folder: Path) -> None:
        """Raises: UserError if the folder cannot be written, or if its ledger or key is invalid."""
        try:
            make_folders(folder)
            if (folder / LEDGER).exists() and not (folder / KEY).exists():
                raise UserError(
                    f"{folder / KEY}, the helper's private key, is missing. Without this key, the "
                    "helper cannot unmask any update. Start the helper in a new folder."
                )
            #: The private key. The private key never leaves this machine.
            self.private = private_key(folder / KEY)
            self._db = sqlite3.connect(
                folder / LEDGER, isolation_level=None, check_same_thread=False
            )
            keep_private(folder, lambda path: path.name.startswith((LEDGER, KEY)))
            self._db.execute(journal_mode(folder))
            self._db.execute("PRAGMA synchronous = FULL")
            self._db.execute("PRAGMA fullfsync = ON")  # macOS: also flush the disk's cache
            self._db.executescript(_TABLES)
            sync_folder(folder)
        except (OSError, sqlite3.Error) as error:
            raise UserError(f"The helper cannot use the folder {folder}: {error}") from error

    @property
    def public(self) -> str:
        """The public key, in the form for ``secure_aggregation.helper_key``."""
        return public_key(self.private)

    def record(self, digest: str, run_id: str, version: int, members: list[Member]) -> str | None:
        """Store a list of updates that the helper is asked to unmask. If one of the updates is
        already in another list, store nothing and return the id of this update. Otherwise, return
        None.

        Storing the same list again changes nothing.
        """
        with self._db:
            self._db.execute("BEGIN IMMEDIATE")
            other = None if self.knows(digest) else self._taken(members)
            if other is None:
                row = (digest, run_id, version)
                self._db.execute("INSERT OR IGNORE INTO sets VALUES (?, ?, ?)", row)
                self._db.executemany(
                    "INSERT OR IGNORE INTO unmasked VALUES (?, ?, ?, ?)",
                    [(m.update_id, m.client, m.weight, digest) for m in members],
                )
        return other

    def knows(self, digest: str) -> bool:
        """Returns whether the helper has already unmasked exactly this list of updates."""
        row = self._db.execute("SELECT 1 FROM sets WHERE digest = ?", (digest,)).fetchone()
        return row is not None

    def unmasked(self) -> dict[str, str]:
        """Returns the id of each unmasked update, with the hash of the list that contained it."""
        return dict(self._db.execute("SELECT update_id, digest FROM unmasked"))

    def answered(self) -> int:
        """Returns how many different lists of updates the helper has agreed to unmask."""
        return int(self._db.execute("SELECT COUNT(*) FROM sets").fetchone()[0])

    def close(self) -> None:
        """Close the ledger. May be called twice."""
        self._db.close()

    def _taken(self, members: list[Member]) -> str | None:
        query = "SELECT 1 FROM unmasked WHERE update_id = ?"
        ids = (member.update_id for member in members)
        return next((i for i in ids if self._db.execute(query, (i,)).fetchone()), None)
