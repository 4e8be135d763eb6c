"""The functions on whole columns agree with Python, however pyarrow stores the cells."""

import re

import pyarrow as pa
import pytest

from fluffle.worker.files.table_parsing import arrow_columns

CELLS = ["9", None, "1.234", "", " 7,50 kg ", "5.678", "ž2９", "\u00a0", "-0,09", " 9\t", "3"]


@pytest.fixture(params=[pa.string(), pa.large_string()], ids=str)
def columns(request):
    """Each part of the cells, in chunks that are slices of one array."""
    whole = pa.array(CELLS, request.param)
    return [
        pa.chunked_array([whole[start:middle], whole[middle:]])
        for start in range(len(CELLS) + 1)
        for middle in range(start, len(CELLS) + 1)
    ]


def test_a_shape_differs_from_its_cell_only_in_the_digits(columns):
    for column in columns:
        expected = [cell and re.sub("[2-9]", "1", cell) for cell in column.to_pylist()]
        assert arrow_columns.shapes(column).to_pylist() == [*dict.fromkeys(expected)]


@pytest.mark.parametrize("text", ["", "9", "7,50 kg", "7"])
def test_a_cell_has_a_text_whatever_blanks_surround_it(columns, text):
    for column in columns:
        expected = [(cell or "").strip() == text for cell in column.to_pylist()]
        assert arrow_columns.exact_text_mask(column, text).tolist() == expected
