"""Converts a model's arrays with their own names, such as a ``state_dict``, to the tensors of
messages, and back.

A tensor's name is its group and the array's own name: ``trainable/fc.weight``. Messages allow only
short names with few characters, and only numbers within ±1e30. Other arrays get a marked
name:

- ``GROUP/--/…``: the own name, escaped and cut into short parts;
- ``non_trainable/--float32/…``: an array with larger numbers, such as an attention mask with -inf.
  The tensor has the bits of its numbers, as integers. So nothing is computed with them.

Version 0 decides which arrays are trainable, and trainers follow it.
"""

import re
import sys
from collections.abc import Collection, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
from numpy.typing import NDArray

from fluffle.base.durable_files import replacing_file
from fluffle.base.errors import printable
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.codec import MAX_TENSORS
from fluffle.schemas.other_names import advice_for
from fluffle.schemas.tensors import DTYPES, dtype_name, is_bounded, is_float
from fluffle.worker.tasks.running_statistics import stated_statistics, statistics_in

#: The endings of files with a ``state_dict``.
STATE_DICT_FILES = (".safetensors", ".pt", ".pth")
#: The length of a part of a name, and the number of parts, that messages allow.
_PART = 100
_PARTS = 8
_PLAIN = re.compile(rf"[A-Za-z0-9_.-]{{1,{_PART}}}(/[A-Za-z0-9_.-]{{1,{_PART}}}){{0,{_PARTS - 1}}}")
_MARKED = re.compile(r"--(?P<dtype>|b?float16|float32|float64)/(?P<escaped>.*)", re.DOTALL)


def tensor_name(group: str, key: str, bits_of: str = "") -> str:
    """Returns the name that an array has in messages. Raises: UserError if the name is too long.

    key: the array's own name. bits_of: the array's dtype, if the tensor has only its bits.

    >>> tensor_name("trainable", "fc.weight"), tensor_name("trainable", "dense/kernel:0")
    ('trainable/fc.weight', 'trainable/--/dense-2Fkernel-3A0')
    """
    if _PLAIN.fullmatch(key) and not (bits_of or _MARKED.match(key)):
        return f"{group}/{key}"
    escaped = re.sub(r"[^A-Za-z0-9_.]", lambda found: _escaped(found[0]), key)
    parts = [escaped[start : start + _PART] for start in range(0, len(escaped), _PART)]
    if not 0 < len(parts) < _PARTS:
        raise UserError(
            f"the name {printable(key, 120)!r} is empty or too long. A name may have "
            f"{_PART * (_PARTS - 1)} letters, digits, _ and dots, or fewer other characters."
        )
    return "/".join([group, f"--{bits_of}", *parts])


def _escaped(character: str) -> str:
    return "".join(f"-{byte:02X}" for byte in character.encode(errors="surrogatepass"))


@lru_cache(MAX_TENSORS)  # each training asks for each name
def own_name(name: str) -> str:
    """Returns the own name of the array that has this name in messages.

    >>> own_name("trainable/--/dense-2Fkernel-3A0")
    'dense/kernel:0'
    """
    key = name.partition("/")[2]
    if marked := _MARKED.match(key):
        return unquote(marked["escaped"].replace("/", "").replace("-", "%"))
    return key


@lru_cache(MAX_TENSORS)
def bits_of(name: str) -> str:
    """Returns the dtype of the array whose bits this tensor has; "" for any other tensor."""
    marked = _MARKED.match(name.partition("/")[2])
    return marked["dtype"] if marked else ""


def as_tensor(name: str, array: NDArray[Any]) -> NDArray[Any]:
    """Returns the array as it is sent under this name. The result shares the array's memory."""
    return array.view(DTYPES[f"uint{8 * array.itemsize}"]) if bits_of(name) else array


def own_array(name: str, tensor: NDArray[Any]) -> NDArray[Any]:
    """Reverses ``as_tensor``."""
    return tensor.view(DTYPES[dtype]) if (dtype := bits_of(name)) else tensor


def own_arrays(tensors: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Returns a model's arrays by their own names. They share the tensors' memory."""
    return {own_name(name): own_array(name, tensor) for name, tensor in tensors.items()}


def arrays_to_tensors(
    weights: Mapping[str, Any], statistics: Collection[str] = (), source: str = "weights()"
) -> Tensors:
    """Returns copies of a model's arrays as tensors. Raises: UserError if an array cannot be sent.

    statistics: the names of floating-point arrays that are not trained, besides those that
    ``statistics_in`` recognises. source: as for ``copied_arrays``.
    """
    arrays = copied_arrays(weights, source)
    measured = statistics_in(arrays) | stated_statistics(arrays, statistics)
    tensors: Tensors = {}
    for key, array in arrays.items():
        is_trained = is_float(array) and key not in measured
        name = _name_of("trainable" if is_trained else "non_trainable", key, array, source)
        tensors[name] = as_tensor(name, array)
    if not any(name.startswith("trainable/") for name in tensors):
        raise UserError(
            f"{source} has no floating-point array, so there is nothing to learn. Give counts as "
            "floats, which are averaged. The bytes of a saved model cannot be averaged. "
            f"{advice_for('xgboost.*')}"
        )
    return tensors


def to_user_arrays(tensors: Tensors) -> dict[str, NDArray[Any]]:
    """Returns the arrays for a user's file, each with its group and its own name."""
    return {
        f"{name.partition('/')[0]}/{own_name(name)}": own_array(name, tensor)
        for name, tensor in tensors.items()
    }


def from_user_arrays(arrays: Mapping[str, Any], source: str) -> Tensors:
    """Returns the tensors for a model's arrays, which may have their own names, or those of
    ``to_user_arrays``, or those of messages.
    """
    if not all(str(name).startswith(("trainable/", "non_trainable/")) for name in arrays):
        return arrays_to_tensors(arrays, source=source)
    tensors: Tensors = {}
    for long_name, array in to_user_arrays(copied_arrays(arrays, source)).items():
        group, _, key = long_name.partition("/")
        name = _name_of(group, key, array, source)
        tensors[name] = as_tensor(name, array)
    return tensors


def _name_of(group: str, key: str, array: NDArray[Any], source: str) -> str:
    if not is_float(array) or is_bounded(array):
        return tensor_name(group, key)
    if np.isnan(array).any():
        raise UserError(f"{source}: {key!r} contains NaN. Give it numbers, or leave it out.")
    return tensor_name("non_trainable", key, dtype_name(array))


def copied_arrays(values: Mapping[str, Any], source: str) -> dict[str, NDArray[Any]]:
    """Returns NumPy copies of a framework's arrays, such as PyTorch's tensors on any device.

    source: where the values come from, for errors. Raises: UserError if a message cannot contain
    one of the values.
    """
    if not isinstance(values, Mapping):
        raise UserError(f"{source} must be a dict of arrays, not a {type(values).__name__}")
    return {key: _copied(key, value, source) for key, value in values.items()}


def taken_arrays(values: Mapping[str, Any], source: str) -> dict[str, NDArray[Any]]:
    """As ``copied_arrays``, for a dict that only the caller has. An array to which nothing else
    refers needs no copy, because no later training can change it.
    """
    if not isinstance(values, dict):
        return copied_arrays(values, source)
    # One reference is that of the dict, and one that of the call.
    alone = {key for key in values if sys.getrefcount(values[key]) == 2}
    return {
        key: _copied(
            key, one, source, key in alone and type(one) is np.ndarray and one.flags.owndata
        )
        for key, one in values.items()
    }


def _copied(key: object, value: Any, source: str, is_ours: bool = False) -> NDArray[Any]:
    if not isinstance(key, str):
        raise UserError(f"{source}: the name {key!r} is not a text. Use str({key!r}).")
    if isinstance(value, Mapping):
        raise UserError(
            f"{source}: {key!r} is a dict, not an array. Give each of its arrays a name of its "
            f"own, such as '{key}.NAME', or leave it out."
        )
    try:
        value_here = _from_torch(value) if hasattr(value, "detach") else value
        array = value if is_ours else np.array(value_here)
    except TypeError, ValueError, RuntimeError:  # ragged, sparse, quantised, or without values
        array = np.array(None)
    if (dtype := DTYPES.get(dtype_name(array))) is not None:
        return array.astype(dtype, copy=False)
    kind = getattr(value, "dtype", type(value).__name__)
    raise UserError(
        f"{source}: {key!r} ({kind}) is not a dense array of {', '.join(DTYPES)}. Convert it, "
        "or leave it out."
    )


def _from_torch(tensor: Any) -> Any:
    if str(tensor.dtype) == "torch.bfloat16":  # PyTorch does not know NumPy's type for it
        return tensor.float().numpy(force=True).astype(DTYPES["bfloat16"])
    return tensor.numpy(force=True)


def why_incompatible(
    theirs: NDArray[Any] | None, ours: NDArray[Any], source: str, owner: str = "the task"
) -> str:
    """Returns why a weight of a source, such as "the file", cannot replace the task's, or ""."""
    if theirs is None:
        return f"{source} does not contain this weight"
    if theirs.shape != ours.shape:
        return f"{source} has {theirs.shape}, but {owner} needs {ours.shape}"
    if theirs.dtype != ours.dtype and not (is_float(theirs) and is_float(ours)):
        return f"{source} has {dtype_name(theirs)}, but {owner} needs {dtype_name(ours)}"
    return ""


def write_npz(arrays: Tensors, path: Path) -> None:
    """Write the arrays to a file that NumPy alone can read. Raises: OSError."""
    # NumPy has no bfloat16. float32 represents it exactly.
    plain: dict[str, Any] = {
        name: array.astype(np.float32) if dtype_name(array) == "bfloat16" else array
        for name, array in arrays.items()
    }
    with replacing_file(path.resolve(), durable=False) as file:
        np.savez(file, **plain)
