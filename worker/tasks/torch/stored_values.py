"""Hashes the values that a ``Dataset`` stores, so that no file is decoded and no transform runs."""

import pickle
from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from zlib import crc32

import numpy as np

from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.copies import signatures_of_texts
from fluffle.worker.data.dataset_members import members_of
from fluffle.worker.data.description import with_description
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.tasks.torch.labels import is_of_hugging_face

#: Larger data sets are not compared, because it would delay the run.
_MAX_BYTES = 2**30
_MAX_CELLS = 500_000
_ROWS_AT_ONCE = 64


def with_stored_signatures(examples: Examples, items: Any) -> Examples | None:
    """Returns the examples with signatures that are comparable only with others from here.

    Returns None unless the items come from tables of Hugging Face or from attributes with arrays.
    """
    hashes: dict[int, Any] = {}
    size = 0
    try:
        count = len(items)
        for _, member, indices, places in members_of(items, ""):
            for place, row in zip(places.tolist(), _rows(member, indices.tolist()), strict=True):
                size += sum(map(len, row))
                if not row or count * len(row) > _MAX_CELLS or size > _MAX_BYTES:
                    return None
                hashes[place] = np.array([*map(crc32, row)])
    except Exception:  # a user's class may store anything
        return None
    signatures = signatures_of_texts([hashes[place] for place in sorted(hashes)])
    return with_description(*examples, replace(description_of(examples), signatures=signatures))


def _rows(data: Any, indices: list[int]) -> Iterator[list[bytes]]:
    if is_of_hugging_face(data):
        table, names = data.with_format("arrow"), sorted(data.column_names)
        for start in range(0, len(indices), _ROWS_AT_ONCE):
            columns = table[indices[start : start + _ROWS_AT_ONCE]].select(names).columns
            yield from ([*map(_bytes_of, row)] for row in zip(*columns, strict=True))
        return
    import torch

    stored = (one for one in vars(data).values() if isinstance(one, np.ndarray | torch.Tensor))
    # A flat array may have only labels or positions, which different examples can share.
    arrays = [np.asarray(one) for one in stored if one.ndim > 1 and len(one) == len(data)]
    yield from ([one[index].tobytes() for one in arrays] for index in indices)


def _bytes_of(cell: Any) -> bytes:
    """Lists of numbers are not converted to Python's objects, which would be slow."""
    import pyarrow as pa

    if isinstance(cell, pa.ExtensionScalar) and cell.is_valid:
        cell = cell.value
    if isinstance(cell, pa.ListScalar) and cell.is_valid:
        values = cell.values
        while hasattr(values, "value_lengths"):
            values = values.flatten()
        if pa.types.is_primitive(values.type):
            return bytes(values.to_numpy(zero_copy_only=False).tobytes())
    return pickle.dumps(cell.as_py())
