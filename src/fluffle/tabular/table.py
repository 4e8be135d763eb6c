"""A table for people. It contains plain text, without the markup of any format."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Self


@dataclass(frozen=True)
class PrintedCell:
    """A value as text, and its standard deviation if it has one."""

    value: str
    spread: str = ""
    #: Whether it is printed in bold, like the best number of a column.
    is_best: bool = False
    #: A remark that HTML prints after the value, such as a ratio.
    remark: str = ""

    def __str__(self) -> str:
        return f"{self.value} ± {self.spread}" if self.spread else self.value


@dataclass(frozen=True)
class PrintedColumn:
    """A head, and the cells below it. A text stands for a cell that has only a value."""

    head: str
    cells: Sequence[PrintedCell | str]
    is_number: bool = False
    #: The rest of the head, such as "(%)". In LaTeX, it has its own line.
    unit: str = ""

    @property
    def title(self) -> str:
        """The head and the unit on one line."""
        return f"{self.head} {self.unit}".strip() if self.unit else self.head


@dataclass(frozen=True)
class PrintedTable:
    """Columns of equal length, and the text that belongs to them."""

    columns: Sequence[PrintedColumn]
    #: What the table shows. A terminal does not print it.
    caption: str = ""
    #: The sentences that a site's page shows below the table.
    notes: Sequence[str] = ()
    #: The name by which a paper in LaTeX refers to the table.
    label: str = "results"

    @classmethod
    def from_rows(
        cls,
        heads: Iterable[str],
        rows: Iterable[Iterable[PrintedCell | str]],
        caption: str = "",
        notes: Sequence[str] = (),
    ) -> Self:
        """Returns a table of these rows, each of which has a cell for each head."""
        columns = [PrintedColumn(head, cells) for head, *cells in zip(heads, *rows, strict=True)]
        return cls(columns, caption, notes)

    @property
    def heads(self) -> list[str]:
        """The title of each column."""
        return [column.title for column in self.columns]

    @property
    def rows(self) -> list[list[PrintedCell]]:
        """The cells of each row, without the heads."""
        return [
            [PrintedCell(cell) if isinstance(cell, str) else cell for cell in row]
            for row in zip(*(column.cells for column in self.columns), strict=True)
        ]


def capitalise(head: str) -> str:
    """Returns the head with a capital letter, unless it begins with a symbol such as p or μ."""
    return head[0].upper() + head[1:] if re.match("[a-z]{2}", head) else head
