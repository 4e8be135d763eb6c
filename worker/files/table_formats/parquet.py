"""Reads Parquet files."""

import uuid
from contextlib import suppress
from pathlib import Path

import pyarrow as pa
from pyarrow import parquet

from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.table_formats.sheet import NoRows, Sheet
from fluffle.worker.type_aliases import ArrowColumn

_UUID = pa.binary(16)


def is_parquet(file: Path) -> bool:
    """Returns whether the name says so."""
    return file.suffix.lower() in (".parquet", ".pq")


def read_sheet(file: Path) -> Sheet:
    """Returns the table in a Parquet file. Raises: OSError, ArrowException."""
    with file.open("rb") as opened:  # pyarrow takes only paths in UTF-8
        return typed_sheet(parquet.ParquetFile(opened).read(), str(file))


def typed_sheet(table: pa.Table, source: str) -> Sheet:
    """Returns a table whose columns have types. Raises: UserError if it is empty."""
    if not table.num_rows or not table.num_columns:
        raise NoRows(f"{source} has no rows")
    index = (table.schema.pandas_metadata or {}).get("index_columns", [])
    return Sheet(
        table.column_names,
        [_plain(column) for column in table.columns],
        lambda row: f"row {row + 1}",
        index=frozenset(name for name in index if isinstance(name, str)),
    )


def _plain(column: ArrowColumn) -> ArrowColumn:
    """Returns categories, bytes and UUIDs as text, and other special types as they are stored."""
    kind = column.type
    if pa.types.is_dictionary(kind):
        return _plain(column.cast(kind.value_type))
    if isinstance(kind, pa.BaseExtensionType):
        stored = pa.chunked_array([chunk.storage for chunk in column.chunks], kind.storage_type)
        return _plain(stored)
    if pa.types.is_float16(kind):  # pyarrow 15 cannot compute with this type, nor cast it
        return pa.chunked_array([pa.array(column.to_numpy().astype("float32"), from_pandas=True)])
    if pa.types.is_null(kind):
        return column.cast(pa.string())
    if kind == _UUID:
        texts = [cell and str(uuid.UUID(bytes=cell)) for cell in column.to_pylist()]
        return pa.chunked_array([texts], pa.string())
    if pa.types.is_binary(kind) or str(kind) == "string_view":
        with suppress(pa.ArrowInvalid):
            return column.cast(pa.string())
        if reads_by_patient():
            texts = [(cell or b"").decode(errors="replace") for cell in column.to_pylist()]
            return pa.chunked_array([texts], pa.string())
    return column
