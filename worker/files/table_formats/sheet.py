"""A table as the file has it: column names, cells (text or typed) and the places of the rows."""

import itertools
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Literal, NamedTuple, cast

from fluffle.schemas import UserError
from fluffle.worker.data.declared_classes import check_class_order
from fluffle.worker.data.spellings import ClassOrder

DELIMITERS = (",", ";", "\t", "|")
#: The largest number of records above the table, such as a title and comments.
_ABOVE = 100
#: What a decoder puts in the place of bytes that are no text in its encoding.
UNDECODED = "\ufffd"
#: The cause and the remedy for text that is not in UTF-8.
NO_UTF8 = (
    "is not text in UTF-8. Save the file as UTF-8, or name its encoding, as in encoding='cp1252' "
    "or 'utf-16-le'"
)
#: Labels of a row that sums up the rows above it.
TOTAL = re.compile(
    r"(?:(?:grand|overall) )?totals?|sum|average|mean|summe|gesamt(?:summe|ergebnis)?|mittelwert"
    r"|durchschnitt|somme|moyenne|totale|media|suma|totaal|gemiddelde|итого|всего|合计|总计|合計|평균|합계"
    r"|total g.n.ral|totale complessivo|eindtotaal",
    re.IGNORECASE,
)

TargetKind = Literal["classes", "numbers"]
#: Cells for all columns that are read, or by column.
Dropped = Sequence[str] | Mapping[str, Sequence[str]]


class NoRows(UserError):
    """A table has no examples. In a folder, the other files are still read."""


class NoUtf8(UserError):
    """A table needs ``encoding=``, because its bytes do not show their code page."""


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
    #: Whether the text has ``UNDECODED``. This matters only in the names and cells that are read.
    has_undecoded: bool = False
    #: The message for an empty cell.
    empty: str = "the cell is empty"
    #: Warnings about how the table was read.
    doubts: list[str] = field(default_factory=list)
    #: The places of the columns whose empty cells are formulas that were never computed.
    uncomputed: frozenset[int] = frozenset()
    #: The columns that are not in the file, but in the names of its folders.
    from_folders: frozenset[str] = frozenset()
    #: Whether every row is an example, even an empty one.
    has_only_examples: bool = False
    #: A function that returns the rows that are blank lines of a text, without any delimiter.
    blank_lines: Callable[[], list[int]] = list
    #: Whether the names come from a line that could be the first row.
    may_lack_header: bool = False
    #: None unless the table is a text.
    delimiter: str | None = None

    def check_decoded(self, text: str, where: str) -> None:
        """Raises: NoUtf8 if this name or cell has lost letters."""
        if self.has_undecoded and UNDECODED in text:
            raise NoUtf8(f"{where}: {text!r} {NO_UTF8}")


@dataclass(kw_only=True)
class ColumnRequest:
    """The arguments of ``read_csv`` that say which cells to read, and how."""

    target: str | Sequence[str]
    features: Sequence[str] | None
    decimal: str | None
    client: str | None = None
    classes: Sequence[str] | None = None
    target_kind: TargetKind | None = None
    class_order: ClassOrder = "value"
    drop_rows_with: Dropped = ()
    keep_index: bool = False
    keep_totals: bool = False
    group: str | None = None
    shared_groups: bool | None = None
    time: str | None = None
    time_format: str | None = None
    #: Whether the features follow the encoding of other data.
    is_like: bool = False
    #: Whether ``classes`` come from these other data.
    has_classes_of_like: bool = False
    #: Whether the table is read for predictions, without a target.
    only_inputs: bool = False

    def __post_init__(self) -> None:
        for argument in ("target", "features", "classes"):
            names = getattr(self, argument)
            # A set of texts has another order in each process.
            if isinstance(names, set | frozenset) and all(isinstance(one, str) for one in names):
                setattr(self, argument, sorted(names))
        if isinstance(self.features, str):
            self.features = [self.features]
        if isinstance(self.drop_rows_with, Mapping):
            self.drop_rows_with = {
                str(name): _as_list(cells) for name, cells in self.drop_rows_with.items()
            }
        elif isinstance(cast(object, self.drop_rows_with), bool):
            raise UserError("drop_rows_with= lists cells. For empty ones, write [''].")
        else:
            self.drop_rows_with = (
                [] if self.drop_rows_with is None else _as_list(self.drop_rows_with)
            )
        self.targets = [self.target] if isinstance(self.target, str) else list(self.target)
        if not self.targets and not self.only_inputs:
            raise UserError("target= is empty. Name the column to learn.")
        if not all(isinstance(name, str | None) for name in (self.group, self.time)):
            raise UserError(
                "group= and time= name one column. Join several columns into one, or give split() "
                "a value for each row."
            )
        check_split_arguments(self.group, self.shared_groups, self.time, self.time_format)
        if self.decimal not in (None, ".", ","):
            raise UserError(f"decimal={self.decimal!r} must be '.' or ','")
        if self.target_kind not in (None, "classes", "numbers"):
            raise UserError(f"target_kind={self.target_kind!r} must be 'classes' or 'numbers'")
        if self.target_kind == "numbers" and self.classes is not None:
            raise UserError("a target of numbers has no classes. Omit classes= or target_kind=.")
        if self.target_kind == "classes" and not isinstance(self.target, str):
            raise UserError("several targets are always numbers. Omit target_kind=.")
        check_class_order(self.class_order)

    @property
    def may_take_classes(self) -> bool:
        """Whether the arguments leave the target's classes to ``like``."""
        is_open = self.classes is None and self.target_kind != "numbers"
        return is_open and isinstance(self.target, str)

    @property
    def named(self) -> list[str]:
        """The names of all columns that the user has named."""
        return [
            *self.targets,
            *filter(None, [self.client, self.group, self.time]),
            *(self.features or ()),
        ]


def check_split_arguments(
    group: str | None, shared_groups: bool | None, time: str | None, time_format: str | None
) -> None:
    """Raises: UserError if one of these arguments of a reader would have no effect."""
    if shared_groups is not None and not group:
        raise UserError("shared_groups= needs group=.")
    if time_format is not None and not time:
        raise UserError("time_format= needs time=.")


def _as_list(cells: Any) -> list[Any]:
    listed = [*cells] if isinstance(cells, Iterable) and not isinstance(cells, str) else [cells]
    # None and NaN are the empty cells of a data frame.
    objects = {str(cell) for cell in listed if not isinstance(cell, str)}
    lacks_empty = objects & {"None", "nan", "<NA>", "NaT"} and "" not in map(str, listed)
    return [*listed, ""] if lacks_empty else listed


class Header(NamedTuple):
    """The record with the names of the columns."""

    #: -1 if the user has given the names.
    place: int
    names: list[str]
    #: Whether the header has all wanted names.
    fits: bool


@lru_cache(maxsize=4096)  # the files of a folder have the same names
def column_key(name: str) -> str:
    """Returns the same text for column names that differ only in letter case, blanks or #."""
    words = unicodedata.normalize("NFKC", name).casefold().replace("_", " ")
    return " ".join(words.strip("#\ufeff\u200b ").split())


def without_sep_line(text: bytes) -> tuple[bytes, str | None]:
    """Returns a text in which Excel's first line sep=; is empty, and the delimiter of this line."""
    said = re.match(rb'[" ]*sep=([^" \r\n])[" ]*(?=[\r\n]|$)', text, re.IGNORECASE)
    return (text[said.end() :], said[1].decode()) if said else (text, None)


def name_count_error(source: str, names: Sequence[str], width: int) -> UserError:
    """Returns the error for ``names=`` with another length than the rows."""
    return UserError(
        f"names= has {len(names)} names, but the rows of {source} have {width} cells. Name each "
        "column, in order."
    )


def header(records: Iterable[Sequence[str]], wanted: Sequence[str]) -> Header:
    """Finds the header among the records.

    The header is the first record with all these names. If no record has all names, the header is
    the first record that is about as long as the longest record. A title above the table has fewer
    cells than the header.
    """
    needed = {column_key(name) for name in wanted}
    first = []
    for place, cells in enumerate(itertools.islice(records, _ABOVE)):
        names = {column_key(cell) for cell in cells}
        if needed <= names and len(names - {""}) > 1:  # one cell may be a title
            return Header(place, list(cells), fits=True)
        first.append(list(cells))
    if not first:
        return Header(0, [], fits=False)
    filled = [sum(bool(cell.strip()) for cell in cells) for cells in first]
    # pandas saves its row numbers in a column without a name.
    usual = max(1, max(filled) - 1)
    place = next((i for i, count in enumerate(filled) if count >= usual), 0)
    return Header(place, first[place], fits=False)


def only_features(features: Sequence[str], decimal: str | None) -> ColumnRequest:
    """Returns the request for a table without a target."""
    return ColumnRequest(
        target=(), features=features, decimal=decimal, is_like=True, only_inputs=True
    )
