"""Reads from an .xlsx file what calamine does not report: hidden rows, and formulas without a
result.
"""

import io
import re
import zipfile
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple
from xml.etree import ElementTree

from fluffle.worker.files.table_formats.type_detection import BROKEN

#: The parts of an .xlsx file that list its sheets and their files.
_BOOK = "xl/workbook.xml"
_LINKS = "xl/_rels/workbook.xml.rels"
_HIDDEN_ROW = re.compile(rb'<row\b[^>]* hidden="(?:1|true)"')
#: A cell with a formula and a stored result: the cell's letters and number, and the result.
_FORMULA = re.compile(rb'<c r="([A-Z]+)(\d+)"[^>]*><f\b[^>]*?(?:/>|>[^<]*</f>)<v>([^<]*)</v>')
#: A formula without any result, as openpyxl writes it. With t="str", the result is an empty text.
_WITHOUT_RESULT = re.compile(
    rb'<c r="([A-Z]+)(\d+)"(?![^>]* t="str")[^>]*>'
    rb"<f\b[^>]*?(?:/>|>[^<]*</f>)(?:<v ?/>|<v></v>)?</c>"
)


class CellAddress(NamedTuple):
    """The place of a cell. A1 is row 0 and column 0."""

    row: int
    column: int


class SheetMetadata(NamedTuple):
    """What a sheet's values do not show."""

    #: The number of rows that are hidden, for example by a filter.
    hidden_rows: int = 0
    #: The formulas that have no result.
    uncomputed: Sequence[CellAddress] = ()
    #: The formulas whose stored 0 seems to be no result, because their column has no other one.
    zeros: Sequence[CellAddress] = ()


def marks_of(data: bytes, sheet: str) -> SheetMetadata:
    """Returns the marks of a sheet. A workbook of another format has none."""
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            book = ElementTree.fromstring(archive.read(_BOOK))
            links = ElementTree.fromstring(archive.read(_LINKS))
            content = archive.read(_file_of(sheet, book, links))
    except (*BROKEN, KeyError, ElementTree.ParseError):
        return SheetMetadata()
    hidden_rows = len(_HIDDEN_ROW.findall(content))
    found = _WITHOUT_RESULT.findall(content)
    uncomputed = [
        CellAddress(int(number) - 1, _column_number(letters)) for letters, number in found
    ]
    # Libraries such as XlsxWriter cannot compute formulas. They store 0, and ask the spreadsheet
    # to compute everything when it opens the file.
    requests = [setting.get("fullCalcOnLoad") for setting in book.iterfind("{*}calcPr")]
    zeros = _zeros(content) if {"1", "true"}.intersection(requests) else ()
    return SheetMetadata(hidden_rows, uncomputed, zeros)


def _file_of(sheet: str, book: ElementTree.Element, links: ElementTree.Element) -> str:
    """Returns the path of a sheet's file in the archive. Raises: KeyError."""
    entries = {entry.get("name"): entry for entry in book.iterfind(".//{*}sheet")}
    ids = [value for key, value in entries[sheet].items() if key.endswith("}id")]
    targets = {link.get("Id"): link.get("Target", "") for link in links}
    return "xl/" + targets[next(iter(ids), "")].removeprefix("/xl/")


def _zeros(content: bytes) -> list[CellAddress]:
    """Returns the formulas of the columns in which no formula has another result than 0."""
    cells: dict[int, list[CellAddress]] = defaultdict(list)
    computed = set()
    for letters, number, result in _FORMULA.findall(content):
        column = _column_number(letters)
        if result == b"0":
            cells[column].append(CellAddress(int(number) - 1, column))
        else:
            computed.add(column)
    return [cell for column in cells.keys() - computed for cell in cells[column]]


def _column_number(letters: bytes) -> int:
    """Returns 0 for A, and 26 for AA."""
    number = 0
    for letter in letters:
        number = number * 26 + letter - ord("A") + 1
    return number - 1
