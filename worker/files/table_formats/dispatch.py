"""Opens the file of a table with the reader that its contents need."""

import csv
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.data.growing_rows import may_grow
from fluffle.worker.files.folder_listing import compressed_endings
from fluffle.worker.files.table_formats.csv_files import read_text
from fluffle.worker.files.table_formats.sheet import Sheet
from fluffle.worker.files.table_formats.type_detection import is_workbook, read_decompressed
from fluffle.worker.files.table_formats.workbooks import read_workbook


class FormatOptions(NamedTuple):
    """The arguments of ``read_csv`` that say where a file has its cells."""

    delimiter: str | None
    encoding: str | None
    sheet: str | None
    #: The columns' names, for a table without a header.
    names: Sequence[str] | None


def sheet_in(file: Path, wanted: Sequence[str], form: FormatOptions, is_alone: bool) -> Sheet:
    """Returns the table with the wanted columns in a text or a workbook.

    is_alone: False for a file of a folder, which may have both texts and workbooks.
    """
    if isinstance(form.names, str | set) or (form.names is not None and len(form.names) < 2):
        raise UserError("names= must be a list with a name for each column")
    names = None if form.names is None else [str(name).strip() for name in form.names]
    data = read_decompressed(file)
    if is_workbook(data):
        return read_workbook(str(file), data, wanted, form.sheet, names)
    if form.sheet is not None and is_alone:
        raise UserError(f"{file} is not a workbook. Omit sheet=")
    grows = may_grow(file) and file.suffix.lower() not in compressed_endings([""])
    try:
        return read_text(str(file), data, wanted, form.delimiter, form.encoding, names, grows)
    except csv.Error as error:
        raise UserError(f"{file}, {error}") from None


def read_or_refuse(file: Path, read: Callable[[Path], Sheet]) -> Sheet:
    """Returns what ``read`` returns. Raises: UserError if the file cannot be read."""
    try:
        return read(file)
    except FileNotFoundError:
        raise UserError(f"there is no file or folder {file}") from None
    except (OSError, pa.ArrowException) as error:
        said = printable(str(error), 300)
        raise UserError(f"{file} cannot be read: {said}") from None
