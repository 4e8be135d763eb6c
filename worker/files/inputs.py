"""Reads a table without a target, as the inputs of a trained model."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import needs
from fluffle.schemas import UserError
from fluffle.worker.files.encoding_request import EncodingRequest, Like
from fluffle.worker.files.features import Features, doubts_about_words
from fluffle.worker.files.sheets import ColumnRequest, Sheet
from fluffle.worker.files.understood import line, shortened


def read_inputs(
    table: Any,
    *,
    like: Like,
    delimiter: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    names: Sequence[str] | None = None,
) -> NDArray[np.float32]:
    """Returns a model's inputs for each row of a table, shape (rows, inputs).

    table: a data frame, or the path of a CSV file, a workbook or a .parquet file. Columns are found
        by their names, and further columns do not matter.
    like: the training data, their ``encoding``, or a file such as ``model.encoding.json``.
    delimiter, decimal, encoding, sheet, names: as in ``read_csv``.

    A warning names unknown categories, and rows of a file that are left out, such as totals.
    Raises: UserError.
    """
    with needs("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.columns import FileTable
        from fluffle.worker.files.formats import Format, opened, sheet_in
        from fluffle.worker.files.frame_sheet import SOURCE, frame_sheet
        from fluffle.worker.files.parquet import read_sheet
    request = EncodingRequest(like=like)
    wanted = request.features(None)
    if wanted is None:
        raise UserError("like= is None. Pass the training data, or their encoding.")
    is_file = isinstance(table, str | Path)
    source = str(table) if is_file else SOURCE
    form = Format(delimiter, encoding, sheet, names)

    def read(file: Path) -> Sheet:
        if is_file and file.suffix.lower() not in (".parquet", ".pq"):
            return sheet_in(file, wanted, form, is_alone=True)
        if any(form):
            raise UserError(f"delimiter=, encoding=, sheet= and names= do not apply to {source}")
        typed = read_sheet(file) if is_file else frame_sheet(table)
        typed.has_only_examples = True  # the caller matches predictions to rows by position
        return typed

    found = FileTable(source, opened(Path(source), read), _only(wanted, decimal))
    features = Features(request.rules(wanted, source))
    # The caller matches predictions to rows by position. Spreadsheets add empty rows at the end,
    # which are no reason to refuse a table.
    found.keep_empty_rows(at_end=all(rule.takes_gaps for rule in features.rules))
    values, units = features.read(found)
    encoded = features.encoded(values, units, source)
    doubts = [*doubts_about_words(encoded), *found.doubts] if encoded else found.doubts
    no_rows = found.left_out - found.sheet.left_out
    left_out = [f"{kind} ({count:,}×)" for kind, count in no_rows.items()]
    if doubts or left_out:
        warnings.warn(line(source, shortened(doubts), left_out), stacklevel=2)
    return encoded.table.inputs(encoded.encoding) if encoded else values


def _only(features: Sequence[str], decimal: str | None) -> ColumnRequest:
    return ColumnRequest(
        target=(),
        client=None,
        features=features,
        classes=None,
        decimal=decimal,
        target_kind=None,
        class_order="value",
        drop_rows_with=(),
        keep_index=False,
        keep_totals=False,
        is_like=True,
        only_inputs=True,
    )
