"""Where a task reads its data, and what a reader may therefore take from a file.

Users call readers as plain functions, so one context variable leads to this value.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple

from fluffle.schemas import UserError
from fluffle.worker.data.feature_encoding import RawTable


class ReadingContext(NamedTuple):
    """The default is a simulation, in which one process sees all data."""

    #: An encoding may take no values from the examples.
    at_site: bool = False
    #: The task must also name its classes and columns.
    among_sites: bool = False
    #: If the aggregator compares this site's columns with the others', the task need not name
    #: them. This list gets the columns of each table that is read so.
    taken_columns: list[str] | None = None
    #: While a site computes statistics: gets the tables whose encoding still lacks values.
    unfinished: list[RawTable] | None = None
    #: An organiser looks for the encoding of the sites, and has none of their files.
    without_files: bool = False
    #: The site trains nothing, so a split holds out all its examples.
    validates: bool = False
    #: A simulation measures only this client's examples.
    assessed: str | None = None
    #: A site has ``[dp_sgd]``. Only a patient's own rows and files, a table's header, the reader's
    #: arguments, the declared columns and the mapping may decide how this patient is read. What
    #: cannot be read is left out. Warnings may depend on all patients, because they stay here.
    by_patient: bool = False
    #: A site only tries its task, so a refusal shows nobody its data.
    sends_nothing: bool = False
    #: A run up to 0.9.0 continues, whose readers rounded every number to float32.
    rounds_all: bool = False


_ALONE = ReadingContext()
_CONTEXT = ContextVar("reading", default=_ALONE)


@contextmanager
def reading_context(**changes: Any) -> Iterator[None]:
    """Inside this context, these fields of ``ReadingContext`` have other values."""
    token = _CONTEXT.set(_CONTEXT.get()._replace(**changes))
    try:
        yield
    finally:
        _CONTEXT.reset(token)


def is_at_site() -> bool:
    """Returns whether the task has the data of only one site."""
    return _CONTEXT.get().at_site


def reads_by_patient() -> bool:
    """Returns whether no patient may change how another one is read."""
    return _CONTEXT.get().by_patient


def reads_only_float32() -> bool:
    """Returns whether no cell may widen a table's dtype. No patient may, because a task sees it."""
    return _CONTEXT.get().by_patient or _CONTEXT.get().rounds_all


def sends_nothing() -> bool:
    """Returns whether only the site's own people learn how a training ends."""
    return _CONTEXT.get().sends_nothing


def only_validates() -> bool:
    """Returns whether all examples are test examples."""
    return _CONTEXT.get().validates


def assessed_client() -> str | None:
    """Returns the only simulated client whose examples are tested, if there is one."""
    return _CONTEXT.get().assessed


def lacks_files() -> bool:
    """Returns whether the task runs at an organiser, who has none of the sites' files."""
    return _CONTEXT.get().without_files


def needs_synthetic_rows(path: Path) -> bool:
    """Returns whether a reader must make up the rows of this file."""
    return lacks_files() and not path.exists()


def check_declared(what: str, example: str, given: object, source: object) -> None:
    """Raises: UserError if the task of a site does not name its classes or columns.

    what: "classes" or "columns". given: the names in the task, or None.
    """
    context = _CONTEXT.get()
    is_compared = what == "columns" and context.taken_columns is not None
    if given is None and ((context.among_sites and not is_compared) or reads_by_patient()):
        raise UserError(
            f"{source}: all sites must have the same {what} in the same order. Their files can "
            f"differ, so write {example} into the task file of every site."
        )


def note_taken_columns(names: Iterable[str]) -> None:
    """Note the features that a reader has taken from a file's header."""
    if (taken := _CONTEXT.get().taken_columns) is not None:
        taken += [name for name in names if name not in taken]


def check_may_learn(table: RawTable, source: object) -> None:
    """Raises: UserError if these rows cannot give the values that their encoding lacks."""
    if not table.learns:
        return
    context = _CONTEXT.get()
    if context.unfinished is not None:
        context.unfinished.append(table)
    elif context.at_site or context.among_sites:
        arguments = dict.fromkeys(f"{name}=" for rule in table.rules for name in rule.to_learn)
        raise UserError(
            f"{source}: all sites must have the same encoding, but the values of "
            f"{', '.join(arguments)} would come from this table alone. For sites without a "
            'policy, set task.encoding = "sites" in the experiment, and begin a new run. '
            "Otherwise, declare task.columns, or write the values into the task file: the "
            "organiser's fluffle statistics prints them."
        )
    elif empty := table.without_values():
        raise UserError(
            f"{source}: the column {empty[0]!r} has only empty cells, so it has no mean and no "
            "categories. To leave it out, list the others in features=[…]."
        )
