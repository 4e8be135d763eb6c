"""Warns of names of classes or clients that may not be meant as names."""

import re
from collections.abc import Callable, Iterator, Set

import numpy as np
from numpy.typing import NDArray

from fluffle.worker.data.missing_cells import may_be_missing
from fluffle.worker.data.spellings import PART, spelling_key
from fluffle.worker.files.reading_summary import format_count
from fluffle.worker.files.table_formats import cell_parsing


def without_point_zero(names: NDArray[np.str_], known: Set[str] | None = None) -> NDArray[np.str_]:
    """Returns the names with 7 for pandas' 7.0, if only 7 is known. Unlike categories, classes and
    clients otherwise keep their spelling.

    known: by default, the whole numbers among the names.
    """
    distinct, rows = np.unique(names, return_inverse=True)
    words: list[str] = distinct.tolist()
    if known is None:
        known = {*filter(str.isdecimal, words)}
    for place, word in enumerate(words):
        whole = re.sub(r"\.0+$", "", word)
        if whole in known and word not in known:
            words[place] = whole
    return np.array(words, np.str_)[rows]


def name_warnings(
    column: str,
    names: NDArray[np.str_],
    kind: str,
    dropping: Callable[[str, str], str] | None = None,
) -> Iterator[str]:
    """Yields a warning for each name that may stand for a missing value or for another name.

    names: the name in each row. kind: "class" or "client".
    dropping: returns the reader's argument that leaves out a column's cell, if it has one.
    """
    yield from missing_name_warnings(column, names, kind, dropping)
    words: list[str] = np.unique(names).tolist()
    spellings: dict[str, list[str]] = {}
    for word in words:
        spellings.setdefault(spelling_key(word), []).append(word)
    for similar in [*spellings.values(), cell_parsing.two_spellings(words) or ()]:
        if len(similar) > 1:
            yield (
                f"{column}: {similar[0]!r} and {similar[1]!r} are each read as a {kind}. If they "
                "mean the same, use one spelling"
            )
    if kind == "client" and len(words) > 1 and all(map(PART.fullmatch, words)):
        yield (
            f"{column}: {' and '.join(words)} are read as clients. If they are parts of a data "
            "set, read each part separately"
        )


def missing_name_warnings(
    column: str, names: NDArray[np.str_], kind: str, dropping: Callable[[str, str], str] | None
) -> Iterator[str]:
    """As ``name_warnings``, but only for the names that may stand for a missing value."""
    distinct, counts = np.unique(names, return_counts=True)
    for word, count in zip(distinct.tolist(), counts.tolist(), strict=True):
        if may_be_missing(word):
            remedy = f"add {dropping(column, word)}" if dropping else "remove these rows"
            yield (
                f"{column}: {word} in {format_count(count, 'row')} is read as a {kind}. If it "
                f"means a missing value, {remedy}"
            )
