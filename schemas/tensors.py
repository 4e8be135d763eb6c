"""Named tensors: the contents of models and updates.

Named tensors are a flat mapping from ``group/index`` to an array, in the order of the Keras model's
weights. The group ``trainable`` has the trained weights. ``non_trainable`` has all other weights,
such as batch-norm statistics. Updates contain the values of the non-trainable weights, not deltas.
The aggregator averages the non-trainable weights that are floating-point numbers. Server optimizers
have no effect on non-trainable weights. Strategies may add groups.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
Tensors = dict[str, Array]
#: Name -> (dtype, shape).
Spec = dict[str, tuple[str, tuple[int, ...]]]

#: Allowed dtypes: of fixed size, without objects and text.
DTYPES: Mapping[str, np.dtype[np.generic]] = {
    name: np.dtype(name).newbyteorder("<")
    for name in (
        "float16",
        "float32",
        "float64",
        "bool",
        "int8",
        "int16",
        "int32",
        "int64",
        "uint8",
        "uint16",
        "uint32",
        "uint64",
    )
} | {"bfloat16": np.dtype(ml_dtypes.bfloat16)}

_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}

#: A group and the name of a tensor: a number, a name that the user chose, or a layer's name.
NAME = re.compile(r"[a-z][a-z0-9_]{0,31}(/[A-Za-z0-9_.-]{1,100}){1,10}")

#: The largest allowed value: the sum of a million such updates is still finite in float32.
LIMIT = 1e30

#: The tensor with the hash of the weights that every worker builds by itself. Its shape is (32,).
FROZEN = "non_trainable/frozen.sha256"
#: The beginning of the names of ``weights.receive``. Models have these tensors, and updates do not.
RECEIVED = "non_trainable/receive.only/"
#: The same for frozen and kept weights that a run's first model has, but the task does not build.
GIVEN = f"{RECEIVED}initial."
#: The groups of a model's weights.
MODEL_GROUPS = ("trainable/", "non_trainable/")
#: The group of the weights from which clients train, if these are not the weights of the version.
SENT = "sent_model/"


def group(name: str, tensors: Mapping[str, Array]) -> list[Array]:
    """Returns the arrays whose names begin with this group, in order."""
    return [array for key, array in tensors.items() if key.startswith(name + "/")]


def without_received(tensors: Mapping[str, Array]) -> Tensors:
    """Returns the tensors without those that clients only receive."""
    return {name: array for name, array in tensors.items() if not name.startswith(RECEIVED)}


def model_groups(tensors: Mapping[str, Array]) -> Tensors:
    """Returns the tensors of the model, without those that a strategy has added."""
    return {k: a for k, a in tensors.items() if k.startswith(MODEL_GROUPS)}


def named(name: str, arrays: Sequence[Array]) -> Tensors:
    """Returns these arrays as tensors with the names ``name/0``, ``name/1``, …"""
    return {f"{name}/{i}": array for i, array in enumerate(arrays)}


def copy_tensors(tensors: Tensors) -> Tensors:
    """Returns copies of arrays from a user's code, which may change these arrays later."""
    return {name: np.array(array) for name, array in tensors.items()}


def spec(tensors: Mapping[str, Array]) -> Spec:
    """Returns each tensor's dtype and shape by name. An update must have the spec of its model."""
    return {key: (dtype_name(array), array.shape) for key, array in tensors.items()}


def spec_mismatch(
    found: Spec, wanted: Spec, known_as: Mapping[str, str] | None = None
) -> str | None:
    """Returns a description of the first tensor that is not as expected; None if all tensors are as
    expected.

    known_as: readable names of the tensors, added to the text.
    """
    for name in wanted | found if found != wanted else ():
        if found.get(name) != wanted.get(name):
            called = f" ({known_as[name]})" if known_as and name in known_as else ""
            there = found.get(name, "missing")
            return f"{name}{called} is {there}, but must be {wanted.get(name, 'absent')}"
    return None


def dtype_name(array: Array) -> str:
    """Returns ``array.dtype.name``, from a cache, because NumPy builds the name slowly."""
    return _DTYPE_NAMES.get(array.dtype) or array.dtype.name


def is_float(array: Array) -> bool:
    """Returns whether these are floating-point numbers (also bfloat16), which can be averaged."""
    return array.dtype.kind == "f" or array.dtype == DTYPES["bfloat16"]


def is_bounded(array: Array) -> bool:
    """Returns whether all values are finite and within ±``LIMIT``."""
    # Comparisons with NaN are false. ``min`` and ``max`` need no temporary array. Convert to Python
    # numbers, because float16 cannot hold LIMIT.
    with np.errstate(invalid="ignore"):  # bfloat16 warns about NaN, other dtypes do not
        return array.size == 0 or (float(array.min()) > -LIMIT and float(array.max()) < LIMIT)


def first_non_finite(tensors: Mapping[str, Array]) -> str | None:
    """Returns the name of the first tensor with NaN or infinity; None if there is none."""
    # Anything but an array is a part of a row (``schemas.rows``), which is known to be finite.
    arrays = ((k, a) for k, a in tensors.items() if isinstance(a, (np.ndarray, np.generic)))
    return next((k for k, a in arrays if is_float(a) and not np.isfinite(a).all()), None)


def tensors_sha256(tensors: Mapping[str, Array]) -> str:
    """Returns the SHA-256 hash over names, dtypes, shapes and little-endian bytes, in order."""
    digest = hashlib.sha256()
    for key, array in tensors.items():
        digest.update(f"{key} {dtype_name(array)} {array.shape}\n".encode())
        digest.update(raw_bytes(array))
    return digest.hexdigest()


def raw_bytes(array: Array) -> memoryview:
    """Returns the array's little-endian bytes in C order. Copies only if necessary."""
    little = DTYPES.get(dtype_name(array), array.dtype)
    return np.ascontiguousarray(array, dtype=little).reshape(-1).view(np.uint8).data
