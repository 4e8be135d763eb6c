"""Finds out from a file's first bytes what it contains, because names of files are often wrong."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import re
import zipfile
import zlib
from collections.abc import Sequence
from pathlib import Path

import pyarrow as pa

from fluffle.base.errors import printable
from fluffle.schemas import UserError

#: The first bytes of formats that are not text tables.
_OTHERS = {
    (b"PAR1",): "Parquet: use read_parquet",
    (b"%PDF",): "a PDF: save the table as CSV",
    (b"{\\rtf",): "a text document (RTF): save the table as CSV",
    (b"\x93NUMPY",): "an array of numpy (.npy)",
    (b"SQLite format 3",): "an SQLite database: export the table as CSV",
    (b"\x89HDF",): "HDF5: save the table as CSV",
    (b"ARROW1",): "an Arrow file: save the table as Parquet",
    (b"<stata_dta>",): "a Stata file: export the table as CSV",
    (b"$FL2", b"$FL3"): "an SPSS file: export the table as CSV",
    (b"HEADER RECORD*", b"\0" * 12 + b"\xc2\xea\x81\x60"): "a SAS file: export the table as CSV",
    (b"RDX", b"X\n\0\0"): "an R file: save the table with write.csv",
    (b"\x89PNG", b"\xff\xd8\xff"): "an image",
}
#: The first characters of text formats that are not tables, in small letters.
_TEXTS = {
    (b"<!doctype", b"<html", b"<table", b"<?xml"): (
        "is a web page or XML. Open the file in a spreadsheet, and save the table as CSV."
    ),
    (b"{", b"[{"): "is JSON. Save the table as CSV. For texts or chats, use fl.language_task.",
    (b"insert into", b"create table", b"-- mysql", b"--\n-- postgresql"): (
        "has SQL commands. Export the table from the database as CSV."
    ),
}
#: ARFF often begins with a long description.
_ARFF = re.compile(rb"(?:\xef\xbb\xbf)?(?:\s|%[^\r\n]*+)*+@relation\b", re.IGNORECASE)
_ATTRIBUTE = re.compile(
    rb"""^[ \t]*@attribute[ \t]+(?:'([^'\n]*)'|"([^"\n]*)"|([^\s{]+))""", re.I | re.M
)
#: The errors that libraries raise for archives that are damaged, encrypted or of another kind.
BROKEN = (
    EOFError,
    OSError,
    RuntimeError,
    ValueError,
    zlib.error,
    lzma.LZMAError,
    zipfile.BadZipFile,
)


def read_decompressed(file: Path, wanted: Sequence[str]) -> bytes:
    """Returns the bytes of a table, unpacked if it is .gz, .bz2, .xz, .zst or a .zip with one file.

    wanted: names of columns. Raises: UserError if the bytes are neither text nor a workbook.
    """
    data = file.read_bytes()
    try:
        data = _decompress(str(file), data)
    except BROKEN as error:
        raise UserError(f"{file} cannot be unpacked: {error}") from None
    first_line = data[: 1 << 16].partition(b"\n")[0].strip()
    if {name.encode() for name in wanted} <= {*re.split(b"[,;\t|]", first_line)}:
        return data  # the first column may have a name such as PAR1
    for starts, what in _OTHERS.items():
        if data.startswith(starts):
            raise UserError(f"{file} is not a text file with a table. It is {what}.")
    if _ARFF.match(data):
        raise UserError(
            f"{file} is ARFF, the format of Weka and OpenML. Save the lines below @data as a CSV "
            f"file, and read it with names={printable(repr(_attributes(data)), 2000)}."
        )
    head = data[:500].lstrip(b"\xef\xbb\xbf \r\n\t").lower()
    for starts, said in _TEXTS.items():
        if head.startswith(starts):
            raise UserError(f"{file} {said}")
    return data


def _attributes(arff: bytes) -> list[str]:
    return [b"".join(name).decode(errors="replace") for name in _ATTRIBUTE.findall(arff)]


def is_workbook(data: bytes) -> bool:
    """Returns whether these are the bytes of .xlsx, .xlsb, .ods (zip archives) or .xls."""
    return data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0"))


def _decompress(source: str, data: bytes) -> bytes:
    if data.startswith(b"\x1f\x8b"):
        return gzip.decompress(data)
    if data.startswith(b"BZh"):
        return bz2.decompress(data)
    if data.startswith(b"\xfd7zXZ\0"):
        return lzma.decompress(data)
    if data.startswith(b"\x28\xb5\x2f\xfd"):
        return bytes(pa.CompressedInputStream(pa.BufferReader(data), "zstd").read())
    if data.startswith(b"PK\x03\x04"):
        return _from_zip(source, data)
    return data


def _from_zip(source: str, data: bytes) -> bytes:
    """Returns the one file in an archive. Workbooks, which are archives, stay unchanged."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        names = archive.namelist()
        if "[Content_Types].xml" in names or "mimetype" in names:
            return data
        files = [
            name for name in names if not name.endswith("/") and not name.startswith("__MACOSX")
        ]
        if len(files) != 1:
            raise UserError(
                f"{source} contains {len(files)} files. Unpack the archive, and name one of its "
                "files."
            )
        return archive.read(files[0])
