"""Makes sure that all examples of a run have one encoding: at all sites, and in all parts."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from fluffle.schemas import UserError
from fluffle.schemas.encoding import Encoding
from fluffle.worker.aliases import Nested
from fluffle.worker.data.declared import columns_of, is_among_sites
from fluffle.worker.data.origins import checksum_of, origin_of, owner_of
from fluffle.worker.data.raw_table import Encoded, RawTable

_log = logging.getLogger(__name__)

#: ``among_sites`` is not enough: it does not cover an ArrayTask that reads while it trains.
_AT_SITE: ContextVar[bool] = ContextVar("at_site", default=False)
#: While a site computes statistics: the tables whose encoding still lacks values.
_UNFINISHED: ContextVar[list[RawTable] | None] = ContextVar("unfinished", default=None)
#: While an organiser without data looks for the encoding of the sites.
_MAKES_UP: ContextVar[bool] = ContextVar("makes_up", default=False)


@contextmanager
def at_site() -> Iterator[None]:
    """Inside this context, an encoding may take no values from the examples."""
    token = _AT_SITE.set(True)
    try:
        yield
    finally:
        _AT_SITE.reset(token)


@contextmanager
def for_statistics() -> Iterator[list[RawTable]]:
    """Inside this context, a site's encoding may lack the values that statistics are to find.
    Yields a list that gets the tables with such an encoding.
    """
    tables: list[RawTable] = []
    token = _UNFINISHED.set(tables)
    try:
        yield tables
    finally:
        _UNFINISHED.reset(token)


@contextmanager
def making_up_tables() -> Iterator[None]:
    """Inside this context, the readers of tables return made-up rows for a missing file."""
    token = _MAKES_UP.set(True)
    try:
        yield
    finally:
        _MAKES_UP.reset(token)


def is_made_up(path: Path) -> bool:
    """Returns whether a reader must make up the rows of this file."""
    return _MAKES_UP.get() and not path.exists()


def check_may_learn(table: RawTable, source: object) -> None:
    """Raises: UserError if these rows cannot give the values that their encoding lacks."""
    if not table.learns:
        return
    if (unfinished := _UNFINISHED.get()) is not None:
        unfinished.append(table)
    elif _AT_SITE.get() or is_among_sites():
        arguments = dict.fromkeys(f"{name}=" for rule in table.rules for name in rule.to_learn)
        raise UserError(
            f"{source}: all sites must have the same encoding, but the values of "
            f"{', '.join(arguments)} would come from this table alone. The organiser's fluffle "
            "statistics prints them for all sites. Write them into the task file."
        )
    elif empty := table.without_values():
        raise UserError(
            f"{source}: the column {empty[0]!r} has only empty cells, so it has no mean and no "
            "categories. To leave it out, list the others in features=[…]."
        )


def check_same_encoding(x: Nested, training: Nested, source: str) -> None:
    """Raises: UserError if readers have encoded these inputs in different ways."""
    own = origin_of(x)
    other = origin_of(training)
    if own.encoded is not None:  # a task's file may have read the table when it was imported
        check_may_learn(own.encoded.table, source)
    if not all(one.line or one.encoded for one in (own, other)):
        return
    columns = [{*one.encoded.encoding.columns} if one.encoded else None for one in (own, other)]
    if columns[0] != columns[1]:
        raise UserError(
            f"{source} has another encoding than the training data, such as other categories or "
            "means. Read one table first, and the others with like=train in place of features=, "
            "categories=, fill=, missing=, mark_missing= and standardize=."
        )


def warn_if_learnt_from(x: Nested, training: Nested, source: str) -> None:
    """Warn if these held-out inputs and the training inputs are rows of one encoded table."""
    encoded = origin_of(x).encoded
    if encoded and encoded is origin_of(training).encoded and encoded.table.learns:
        _log.warning(
            "The encoding comes from a table that includes the examples of %s. To take it only "
            "from the training examples, divide the table with split().",
            source,
        )


def is_as_read(x: Nested) -> bool:
    """Returns whether these inputs are a table's columns that nobody has encoded or changed."""
    checksum = origin_of(x).checksum
    return checksum is not None and checksum == checksum_of(owner_of(x))


def encoded_of(x: Nested) -> Encoded | None:
    """Returns the table from which a reader has made exactly these inputs, if there is one."""
    encoded = origin_of(x).encoded
    return encoded if encoded is not None and encoded.gives(x) else None


def encoding_of(x: Nested) -> Encoding | None:
    """Returns the encoding that has made these inputs; None if there is none, or if the user's code
    has changed them since.
    """
    encoded = origin_of(x).encoded
    if encoded is None or not columns_of(x) or not encoded.gives(owner_of(x)):
        return None
    return encoded.encoding
