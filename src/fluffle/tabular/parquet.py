"""Writes rows as Parquet with pyarrow, which is an optional library."""

from collections.abc import Sequence
from pathlib import Path

from fluffle.base.errors import requires_extra
from fluffle.base.output_files import explain_os_errors
from fluffle.tabular.rows import Row, columns, to_scalar


def write_parquet(rows: Sequence[Row], path: Path) -> None:
    """Write the rows to a file. Raises: UserError if pyarrow is not installed."""
    with requires_extra("data", "Parquet needs pyarrow"):
        import pyarrow as pa
        from pyarrow import parquet
    table = {name: [to_scalar(row.get(name)) for row in rows] for name in columns(rows)}
    for name, values in table.items():  # a column has one type, but a setting may have several
        if len({type(v) for v in values if v is not None} - {int, float}) > 1:
            table[name] = [None if v is None else str(v) for v in values]
    with explain_os_errors(f"write {path}"):
        parquet.write_table(pa.table(table), path)
