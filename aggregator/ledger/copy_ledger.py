"""Copies a ledger in a consistent state, even while an aggregator writes to it."""

import sqlite3
from contextlib import closing
from pathlib import Path

from fluffle.aggregator.ledger.checksum import break_seal, seal
from fluffle.aggregator.ledger.disk import write_error
from fluffle.aggregator.ledger.reader import LEDGER

#: SQLite's errors when it cannot write the copy. The run's own ledger is only read.
_NOT_WRITTEN = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE)


def copy_ledger(folder: Path, to: Path, shown: Path) -> None:
    """Copy the ledger in ``folder`` into the folder ``to``, and seal the copy.

    shown: the copy's name in messages. Raises: UserError if the copy cannot be written.
    """
    source = f"{(folder / LEDGER).absolute().as_uri()}?mode=ro"
    try:
        with (
            closing(sqlite3.connect(source, uri=True, timeout=30)) as there,
            closing(sqlite3.connect(to / LEDGER)) as here,
        ):
            there.backup(here)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode not in _NOT_WRITTEN:
            raise
        raise write_error(shown, error) from error
    seal(to / LEDGER)


def restore_ledger(copy: Path, folder: Path) -> None:
    """Give the ledger in ``folder`` the contents of the ledger in the folder ``copy``, in one
    transaction. Raises: OSError, sqlite3.OperationalError.
    """
    break_seal(folder / LEDGER)
    source = f"{(copy / LEDGER).absolute().as_uri()}?mode=ro&immutable=1"
    with (
        closing(sqlite3.connect(source, uri=True)) as there,
        closing(sqlite3.connect(folder / LEDGER, timeout=30)) as here,
    ):
        there.backup(here)
