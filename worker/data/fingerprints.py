"""Measures examples for a run's description: their number, type, range and fingerprint."""

import hashlib
import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.metadata.provenance import ExampleFacts
from fluffle.worker.data.nested_arrays import count_examples, leaves, map_structure
from fluffle.worker.type_aliases import Leaf, Nested

#: Of a larger array, only evenly spaced examples are measured, because it may lie on a disk.
MAX_BYTES = 256 * 2**20


def facts_of(x: Nested, y: Nested, owners: NDArray[Any] | None = None) -> ExampleFacts:
    """Returns the facts that follow from the arrays alone."""
    count = count_examples(x)
    inputs = [sample_of(array) for array in leaves(x)]
    others = [sample_of(array) for array in (*leaves(y), *([] if owners is None else [owners]))]
    digest = hashlib.sha256(str(count).encode())
    for array in (*inputs, *others):
        digest.update(bytes_of(array))
    return ExampleFacts(
        count=count,
        inputs=map_structure(_type_of, x),
        client_count=0 if owners is None else len(np.unique(owners)),
        range=_range_of(inputs[0]),
        fingerprint=digest.hexdigest(),
    )


def sample_of(array: Leaf) -> NDArray[Any]:
    """Returns the array, or evenly spaced rows of a large one."""
    size = np.asarray(array[:1]).nbytes * len(array)
    step = math.ceil(size / MAX_BYTES)
    return np.asarray(array[::step] if step > 1 else array)


def bytes_of(array: NDArray[Any]) -> bytes | memoryview:
    """Returns the values for a hash."""
    if array.dtype.kind in "OT":  # the array's own bytes are addresses
        return "\0".join(map(str, array.flat)).encode("utf-8", "surrogatepass")
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def _type_of(array: Leaf) -> str:
    first = np.asarray(array[:1])
    dtype = "string" if first.dtype.kind in "OSTU" else first.dtype.name
    return f"{dtype}{list(first.shape[1:])}"


def _range_of(array: NDArray[Any]) -> str:
    """Returns the range with two digits, which shows the scaling but no example's value."""
    if array.dtype.kind not in "iuf" or not array.size:
        return ""
    ends = (np.fmin.reduce(array, axis=None), np.fmax.reduce(array, axis=None))
    if array.dtype == np.uint8:
        return "{} to {}".format(*ends)
    return " to ".join(f"{float(f'{end:.2g}'):g}" for end in ends)
