"""How a site's own names, codes and units become those of a study. It never leaves the site.

With ``[dp_sgd]``, the readers follow only a patient's own rows and files, the table's header, the
study and this mapping. Where the mapping and the reader's arguments say nothing, these rules hold.

In 1.234 and 1,234, the mark is the decimal mark, unless commas separate the cells, or only the
other reading is within the column's ``range``. If declared columns need ``decimal``, the approval
asks for it.

A folder's files are read in all formats, unless ``files=`` chooses among them. A second table with
the same columns beside scans stops the reading, and so does a second such sheet of a workbook.
``table`` and ``sheet`` name the right one.

A row whose identifier is a label such as Total is left out. Without identifiers, the row's first
filled cell decides. A valid cell in quotes is one cell, even if its lines look like other patients'
rows.

The approval and the log warn of two spellings of one identifier, except for 7 and 7.0 in a table.
Two scans with such names are both left out.

In every study of scans, a file that fits two paths belongs to the narrower one, so masks may lie
beside their images. If ``{patient}`` is a file's whole name, files of the same name are either all
trained on or all held out.

A file that can only be read as a whole, such as a workbook or a JSON list, must be valid, and an
``.npz`` file must have no Python objects.

An export can let one patient change the others. For a single gap, pandas writes a whole column as
floats. The readers still recognise classes and identifiers, but identifiers above 2^53 lose digits,
and a language model's answer 7 becomes the text 7.0. With one text such as <5, pandas ignores its
``decimal=","`` in the whole column. The header decides how all rows are read: a new column
``session`` changes which rows belong to the scans in ``{session}``.
"""

from collections.abc import Iterable
from typing import Literal

from pydantic import BaseModel, FiniteFloat

from fluffle.schemas.table_base import Positive


class ColumnMapping(BaseModel, frozen=True, extra="forbid", coerce_numbers_to_str=True):
    """Where a site's table has one of the study's columns."""

    #: The column's name at the site. Default: the study's.
    name: str | None = None
    #: The study's category for each of the site's codes.
    codes: dict[str, str] = {}
    #: Further cells that count as empty.
    missing: tuple[str, ...] = ()
    #: Numbers are converted in this order.
    subtract: FiniteFloat = 0.0
    multiply_by: Positive = 1.0
    divide_by: Positive = 1.0
    #: Whether the site lacks the column, so that all cells are empty.
    absent: bool = False
    #: For files that no table lists: where they are in the data, as in "scans/{patient}.nii.gz".
    path: str | None = None

    @property
    def converts(self) -> bool:
        """Whether the site states a conversion of numbers."""
        return (self.subtract, self.multiply_by, self.divide_by) != (0, 1, 1)


class TableMapping(BaseModel, frozen=True, extra="forbid"):
    """A site's ``mapping.toml``."""

    #: By the study's name of the column.
    columns: dict[str, ColumnMapping] = {}
    #: In a study with files: the table's path in the data. Default: their only table.
    table: str | None = None
    #: As the arguments of ``read_csv``.
    delimiter: str | None = None
    decimal: Literal[".", ","] | None = None
    encoding: str | None = None
    sheet: str | None = None

    def of(self, column: str) -> ColumnMapping:
        """Returns the entry for one of the study's columns."""
        return self.columns.get(column, ColumnMapping())

    def own_names(self, columns: Iterable[str]) -> list[str]:
        """Returns the site's names for those of the study's columns that it has."""
        return [self.of(name).name or name for name in columns if not self.of(name).absent]
