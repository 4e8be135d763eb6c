"""Finds damage in a ledger that SQLite can read. A damaged ledger has values that no aggregator
writes.

A flipped bit, a person or another program can put any value in any place. Code that reads an
invalid value may fail with any error. Fluffle searches the ledger for damage only after an error.
"""

import json
import logging
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from pydantic import ValidationError

from fluffle.aggregator.ledger.facts.failed_evaluations import FAILED_EVALUATIONS, FailedEvaluations
from fluffle.aggregator.ledger.reader import (
    LEDGER,
    DamagedLedger,
    LedgerReader,
    NoRun,
    UnknownExperiment,
)
from fluffle.aggregator.ledger.schema import migrate
from fluffle.aggregator.ledger.wal_check import examine_log
from fluffle.base.errors import describe
from fluffle.schemas import DecodeError, Experiment, UserError

_log = logging.getLogger(__name__)

#: Errors that may occur when an invalid value is read.
STUMBLES = (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError)
#: For each type of a column, the types that SQLite may report for the column's values.
_TYPES = {
    "INTEGER": ("integer",),
    "REAL": ("real", "integer"),
    "TEXT": ("text",),
    "BLOB": ("blob",),
}
#: Columns of JSON objects whose values are numbers.
_NUMBERS = (("updates", "metrics"), ("updates", "norms"), ("evaluations", "metrics"))


def _check_best_record(text: str) -> None:
    version, file, _ = json.loads(text)
    if not (isinstance(version, int) and isinstance(file, str)):
        raise ValueError(text)


def _check_json_list(text: str) -> None:
    if not isinstance(json.loads(text), list):
        raise ValueError(text)


#: Keys of ``meta``, each with a function that reads its value. The first dict has the keys that
#: every run has. The second dict has the keys that are set during the run.
_BEGUN: Mapping[str, Callable[[str], object]] = {
    "run_id": str,
    "run_started": int,
    "epoch": int,
    "status": str,
    "experiment": Experiment.stored,
}
_LATER: Mapping[str, Callable[[str], object]] = {
    "turn": int,
    "elapsed_s": float,
    "duplicates": int,
    "buffer_file": str,
    "arithmetic": _check_json_list,
    "announced": _check_json_list,
    "best": _check_best_record,
    FAILED_EVALUATIONS: FailedEvaluations.model_validate_json,
}


@contextmanager
def diagnose_damage(folder: Path) -> Iterator[None]:
    """If an error occurs inside this context and the folder's ledger is damaged, raise another
    error, which names the damage.

    Raises: DamagedLedger, UnknownExperiment. If the ledger is not damaged, the original error is
    raised again.
    """
    try:
        yield
    except (*STUMBLES, sqlite3.DatabaseError) as error:
        if what := _damage_from_error(error) or _damage_in(folder):
            raise DamagedLedger(folder / LEDGER, what) from error
        raise


def is_torn(folder: Path) -> bool:
    """Returns whether the ledger is as a loss of power may leave it: empty, cut off or zeroed."""
    try:
        if examine_log(folder / LEDGER).damage is not None:
            return True
        with closing(LedgerReader(folder)) as ledger:
            return ledger.query("PRAGMA quick_check") != [("ok",)]
    except NoRun, DamagedLedger:
        return True
    except UserError as error:
        return isinstance(error.__cause__, sqlite3.DatabaseError)
    except OSError:  # opening the ledger reports it
        return False


def read_each_run[T](folders: Iterable[Path], read: Callable[[Path], T]) -> list[T]:
    """Call ``read`` for each run folder, and return the results. If a folder cannot be read, the
    reason is logged and the folder is left out.

    Raises: UserError if no folder can be read.
    """
    found: list[T] = []
    refused: list[Exception] = []
    for folder in folders:
        try:
            found.append(read(folder))
        except (UserError, *STUMBLES) as error:
            refused.append(error)
    if refused and not found:
        raise refused[0]
    for why in refused:
        _log.warning("cannot be read and is left out: %s", describe(why))
    return found


def _damage_from_error(error: Exception) -> str | None:
    """If the error itself proves the damage, returns a description of the damage; otherwise None.
    Every error of SQLite except "busy" proves damage. A stored message that cannot be decoded also
    proves damage.
    """
    busy = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
    of_sqlite = isinstance(error, sqlite3.DatabaseError)
    if of_sqlite and getattr(error, "sqlite_errorcode", 0) & 0xFF not in busy:
        return str(error)
    return f"a stored update cannot be read: {error}" if isinstance(error, DecodeError) else None


def _damage_in(folder: Path) -> str | None:
    """Returns a description of the first invalid value. Returns None if all values are valid."""
    try:
        with closing(LedgerReader(folder)) as ledger:
            return _wrong_meta(ledger.meta, folder / LEDGER) or _wrong_value(ledger)
    except UnknownExperiment:
        raise
    except (UserError, sqlite3.DatabaseError) as error:
        return str(error)


def _wrong_meta(meta: Mapping[str, object], file: Path) -> str | None:
    for key, read in {**_BEGUN, **_LATER}.items():
        value = meta.get(key)
        if value is None and key in _LATER:
            continue
        try:
            if not isinstance(value, str):
                raise TypeError(key)
            read(value)
        except ValidationError as error:
            if key == "experiment":
                raise UnknownExperiment(file, error) from error
            return f"{key} is invalid"
        except TypeError, ValueError:
            return f"{key} is missing or invalid"
    return None


def _wrong_value(ledger: LedgerReader) -> str | None:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as fresh:
        migrate(fresh, Path())
        columns = fresh.execute(
            'SELECT m.name, c.name, c.type, c."notnull" OR c.pk FROM sqlite_master m,'
            " pragma_table_info(m.name) c WHERE m.type = 'table' AND m.name != 'meta'"
        ).fetchall()
    for table, column, kind, needed in columns:
        types = [*_TYPES[kind], *([] if needed else ["null"])]
        listed = ", ".join(f"'{name}'" for name in types)
        wrong = f"typeof({column}) NOT IN ({listed})"
        if (table, column) in _NUMBERS:
            numbers = f"SELECT 1 FROM json_each({column}) WHERE type NOT IN ('integer', 'real')"
            wrong += f" OR NOT json_valid({column}) OR json_type({column}) != 'object'"
            wrong += f" OR EXISTS ({numbers})"
        if ledger.count(f"{table} WHERE {wrong}"):
            return f"table {table} has an invalid value in column {column}"
    return None
