"""Reads a table without a target, as the inputs of a trained model."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from numpy.typing import NDArray

from fluffle.base.errors import requires_extra
from fluffle.schemas import UserError
from fluffle.schemas.other_names import explains_arguments
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.files.table_parsing.encoding_arguments import Like, encoding_in


@explains_arguments
def read_inputs(
    table: Any,
    *,
    like: Like,
    delimiter: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    names: Sequence[str] | None = None,
    mapping: str | Path | Literal[False] | None = None,
) -> NDArray[Any]:
    """Encode new rows in the same way as the training data, so that a model can predict them.

    A warning names unknown categories, and rows of a file that are left out, such as totals.

    Args:
        table: A data frame, or the path of a CSV file, a workbook or a .parquet file. Columns are
            found by their names, and further columns are ignored.
        like: The training data, their ``encoding``, or a file such as ``model.encoding.json``.
        delimiter, decimal, encoding, sheet, names: As for ``read_csv``. You do not need them for an
            ordinary file, or for one in the format of the training table.
        mapping: The path of a site's ``mapping.toml``, if the table is in this site's own form.
            Pass False if the table already has the columns that the study declares.

    Returns:
        An array like the ``x`` of ``read_csv``. An empty row has NaN in all inputs, but empty rows
        at the end of a file are left out.

    Raises:
        UserError: If the table cannot be read, or lacks a column that the model needs.
    """
    if like is None:
        raise UserError("like= is None. Pass the training data, or their encoding.")
    with requires_extra("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.prediction_rows import inputs_of
    with reading_context(by_patient=False):  # the caller expects inputs for every row
        return inputs_of(
            table,
            encoding_in(like),
            {},
            delimiter=delimiter,
            decimal=decimal,
            encoding=encoding,
            sheet=sheet,
            names=names,
            mapping=mapping,
        )
