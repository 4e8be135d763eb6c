"""Takes the table from a data frame of pandas, Polars or Arrow."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import pyarrow as pa

from fluffle.schemas import UserError
from fluffle.worker.files.table_formats.cell_parsing import OWN
from fluffle.worker.files.table_formats.parquet import typed_sheet
from fluffle.worker.files.table_formats.sheet import Sheet
from fluffle.worker.type_aliases import ArrowColumn

SOURCE = "the data frame"


def frame_sheet(frame: Any) -> Sheet:
    """Returns the columns of a data frame, without pandas' index."""
    if hasattr(frame, "iloc") and hasattr(frame, "columns"):
        columns = [_column(frame.iloc[:, place]) for place in range(frame.shape[1])]
        table = pa.Table.from_arrays(columns, [str(name) for name in frame.columns])
    elif isinstance(frame, pa.Table):
        table = frame
    elif hasattr(frame, "to_arrow") and hasattr(frame, "columns"):
        table = frame.to_arrow()
    else:
        remedy = ""
        if isinstance(frame, Mapping | list) or hasattr(frame, "iloc"):
            remedy = " Pass pandas.DataFrame(…) of it, or for one row, pandas.DataFrame([row])."
        raise UserError(
            "the table must be a data frame of pandas, Polars or Arrow, not a "
            f"{type(frame).__name__}.{remedy}"
        )
    return typed_sheet(table, SOURCE)


def _column(series: Any) -> ArrowColumn:
    """Mixed cells become text, and so do the intervals of ``pandas.cut``."""
    kind = getattr(series.dtype, "categories", series).dtype
    if not str(kind).startswith("interval"):
        with suppress(pa.ArrowException, OverflowError):
            return pa.array(series, from_pandas=True)
    cells = zip(series, series.isna(), strict=True)
    return pa.array(["" if is_empty else _text(cell) for cell, is_empty in cells], pa.string())


def _text(cell: object) -> str:
    return f"{cell}{OWN}" if isinstance(cell, float) else str(cell)
