"""A table as the file has it: column names, cells (text or typed) and the places of the rows."""

from __future__ import annotations

import itertools
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

#: The largest number of records above the table, such as a title and comments.
_ABOVE = 100
#: The remedy for text that is not in UTF-8.
ENCODE = "save the file as UTF-8, or name its encoding, such as encoding='cp1252'"


@dataclass(slots=True)
class Sheet:
    """The cells of a table file as text, before Fluffle knows which cells are numbers."""

    #: The names in the header, without blanks around them. "" is a column without a name.
    names: list[str]
    #: pyarrow columns of equal length: text, or typed if the file has types.
    columns: list[Any]
    #: A function that returns the place of a row in the file, such as "line 7".
    place: Callable[[int], str]
    #: The number of records that are not rows, by kind. A kind is in the singular: "empty row".
    left_out: Counter[str] = field(default_factory=Counter)
    #: The decimal mark that the file's form implies, or None.
    mark: str | None = None
    #: Columns with row names or row numbers, according to the program that wrote the file.
    index: frozenset[str] = frozenset()
    #: Whether the text is in an unknown code page, so that only ASCII characters are certain.
    is_code_page: bool = False
    #: The message for an empty cell.
    empty: str = "the cell is empty"
    #: What users should know about how the table was read.
    notes: list[str] = field(default_factory=list)


@dataclass
class ColumnRequest:
    """The columns that the user has named, and the decimal mark of their cells."""

    target: str | Sequence[str]
    client: str | None
    features: Sequence[str] | None
    classes: Sequence[str] | None
    decimal: str | None

    def __post_init__(self) -> None:
        if isinstance(self.features, str):
            self.features = [self.features]
        self.targets = [self.target] if isinstance(self.target, str) else list(self.target)
        self.named = [*self.targets, *filter(None, [self.client]), *(self.features or ())]


def same_name(name: str) -> str:
    """Returns the same text for column names that differ only in letter case, blanks or #."""
    words = unicodedata.normalize("NFKC", name).casefold().replace("_", " ")
    return " ".join(words.strip("#\ufeff\u200b ").split())


def header(records: Iterable[Sequence[str]], wanted: Sequence[str]) -> tuple[int, list[str], bool]:
    """Returns the header's place among the records, the header's cells, and whether the header has
    all wanted names.

    The header is the first record with all these names. If no record has all names, the header is
    the first record that is about as long as the longest record. A title above the table has fewer
    cells than the header.
    """
    needed = {same_name(name) for name in wanted}
    first = []
    for place, cells in enumerate(itertools.islice(records, _ABOVE)):
        names = {same_name(cell) for cell in cells}
        if needed <= names and len(names - {""}) > 1:  # one cell may be a title
            return place, list(cells), True
        first.append(list(cells))
    if not first:
        return 0, [], False
    filled = [sum(bool(cell.strip()) for cell in cells) for cells in first]
    # pandas saves its row numbers in a column without a name.
    usual = max(1, max(filled) - 1)
    place = next((i for i, count in enumerate(filled) if count >= usual), 0)
    return place, first[place], False
