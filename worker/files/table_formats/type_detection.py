"""Recognises archives and workbooks by their first bytes, because names are often wrong."""

import bz2
import gzip
import io
import lzma
import zipfile
import zlib
from pathlib import Path

import pyarrow as pa

from fluffle.schemas import UserError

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


def read_decompressed(file: Path) -> bytes:
    """Returns a file's bytes, unpacked if it is .gz, .bz2, .xz, .zst or a .zip with one file."""
    data = file.read_bytes()
    try:
        return _decompress(str(file), data)
    except BROKEN as error:
        raise UserError(f"{file} cannot be unpacked: {error}") from None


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
