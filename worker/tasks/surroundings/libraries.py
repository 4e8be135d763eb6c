"""Finds the arrays and settings in the objects of other libraries. Imports none of them.

An object of an unknown kind, such as a logger or an open file, has no parts.
"""

import hashlib
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.plugins.captured_globals import Captured, entries_of, is_constant, is_users
from fluffle.worker.data.fingerprints import MAX_BYTES, bytes_of, sample_of
from fluffle.worker.keras_internals import direct_layers_of, keras_seed
from fluffle.worker.tasks.torch.description import set_later
from fluffle.worker.torch_internals import writes_to

#: Packages whose objects have their settings and their data in public attributes.
_LOADING = (
    "torch.utils.data.dataset",
    "torch.utils.data.sampler",
    "torch.utils.data.distributed",
    "torchvision.",
    "monai.transforms.",
)
_OPEN = ("sklearn.", "scipy.sparse.", *_LOADING)
#: What a ``DataLoader`` gives follows from these. ``num_workers`` only suits the machine.
_OF_LOADER = ("dataset", "sampler", "batch_sampler", "collate_fn", "generator")
#: A longer list is hashed in one pass, up to this number of values in it.
_LONG = 1000
_MAX_VALUES = 200_000
#: Of a model's larger weight, only evenly spaced values are measured.
_WEIGHT_VALUES = 2**18


@dataclass(frozen=True)
class Weight:
    """A weight of a model that the user's code has built before the run."""

    values: NDArray[Any]
    #: The seed of the framework's generator; None if it has none.
    seed: int | None
    #: Returns whether the weight still has the values that its layer has given it.
    is_untouched: Callable[[], bool]


def parts_of(one: Captured) -> Iterable[Captured] | None:
    """Returns None if this is no object of a known library."""
    value: Any = one.value
    if _is(value, "torch", "Tensor"):
        return _of_tensor(one, _is(value, "torch.nn", "Parameter"))
    if _is(value, "torch.nn", "Module"):
        return _of_module(one)
    if _is(value, "torch.optim", "Optimizer"):
        return [one.part("", type(value).__name__), one.part(".defaults", value.defaults)]
    if _is(value, "torch.utils.data", "DataLoader"):
        return [one.part(f".{name}", getattr(value, name, None)) for name in _OF_LOADER]
    if _is(value, "torch", "Generator"):
        return [one.part("", seed if (seed := value.initial_seed()) < 2**32 else None)]
    if type(value) in (list, tuple, dict) and len(value) > _LONG:
        return _of_long(one)
    if _is(value, "keras", "Layer"):
        return _of_layer(one)
    if _is(value, "pandas", "DataFrame") or _is(value, "pandas", "Series"):
        return _of_table(one)
    if isinstance(value, np.generic | Enum | range | slice):
        return [one.part("", str(value))]
    if isinstance(value, np.random.Generator):
        seed = getattr(value.bit_generator.seed_seq, "entropy", None)
        return [one.part("", seed if isinstance(seed, int) and seed < 2**64 else None)]
    module = type(value).__module__
    if module.startswith("keras.") and hasattr(value, "get_config"):
        return _of_config(one)
    if module.startswith("tensorflow.") and hasattr(value, "numpy"):
        return [one.part("", np.asarray(value))]
    if module.startswith("fluffle.worker.data.") and hasattr(value, "x"):
        return [one.part(".x", value.x), one.part(".y", getattr(value, "y", None))]
    if module.startswith("monai.data.") and _is(value, "monai.data", "Dataset"):
        return [one.part(f".{name}", getattr(value, name, None)) for name in ("data", "transform")]
    if module.startswith(_OPEN) or (is_users(module) and _inherits_loading(type(value))):
        return _of_open(one)
    return None


def _inherits_loading(kind: type) -> bool:
    """Returns whether a library's code reads attributes that the user's code need not name."""
    return any(
        one.__module__.startswith(_LOADING) and "__init__" in vars(one) for one in kind.__mro__
    )


def _of_open(one: Captured) -> Iterator[Captured]:
    value: Any = one.value
    kind: type = type(value)
    is_own = is_users(kind.__module__)
    yield one.part("", kind if is_own else kind.__name__)
    yield from _public(one)
    for name, part in getattr(value, "__dict__", {}).items():
        is_private = name[0] == "_" and name not in set_later(kind)
        if is_private and (is_own or name == "_num_samples"):  # of a RandomSampler
            yield one.part(f".{name}", part)


def _of_long(one: Captured) -> Iterator[Captured]:
    """The walk follows only a sample of the entries, so hash the plain data in all of them."""
    yield from entries_of(one)
    digest, size = hashlib.sha256(), 0
    tensor = getattr(sys.modules.get("torch"), "Tensor", ())
    waiting: list[Any] = [one.value]
    for value in waiting:  # it grows
        if isinstance(value, list | tuple | dict):
            entries = value.values() if isinstance(value, dict) else value
            waiting += islice(entries, _MAX_VALUES - len(waiting))
        elif isinstance(value, (np.ndarray, np.generic, tensor)):
            array = _values_of(value.detach()) if isinstance(value, tensor) else np.asarray(value)
            if (size := size + array.nbytes) > MAX_BYTES:
                break
            digest.update(bytes_of(array))
        elif is_constant(value) and not (isinstance(value, str) and os.path.isabs(value)):
            digest.update(f"{value!a},".encode())
    yield one.part("", digest.hexdigest())


def _values_of(tensor: Any) -> Any:
    return (tensor.float() if "bfloat" in str(tensor.dtype) else tensor).cpu().numpy()


def _is(value: object, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _public(one: Captured) -> Iterator[Captured]:
    """Attributes that a method assigns may change whenever the user calls the object."""
    kind: type = type(one.value)
    for name, value in getattr(one.value, "__dict__", {}).items():
        if name[0] != "_" and (name[-1] == "_" or name not in set_later(kind)):
            yield one.part(f".{name}", value)


def _of_table(one: Captured) -> Iterator[Captured]:
    table: Any = one.value
    yield one.part("", str([*getattr(table, "columns", ())]))
    yield one.part("", sys.modules["pandas"].util.hash_pandas_object(table).to_numpy())


def _of_tensor(one: Captured, is_weight: bool) -> Iterator[Captured]:
    tensor: Any = one.value
    values = _values_of(_thinned(tensor.detach()) if is_weight else tensor.detach())
    seed = sys.modules["torch"].initial_seed()
    # PyTorch's own seed is a large random number. A new layer writes once to each weight.
    weight = Weight(values, seed if seed < 2**32 else None, lambda: writes_to(tensor) <= 1)
    yield one.part(
        "", weight if is_weight else TorchValues(sample_of(np.atleast_1d(values)), weight)
    )


@dataclass(frozen=True)
class TorchValues:
    """A tensor outside a model. It may be data, or first weights."""

    values: NDArray[Any]
    as_weight: Weight


def _of_module(one: Captured) -> Iterator[Captured]:
    module: Any = one.value
    yield one.part("", type(module))
    yield from _public(one)
    for name, tensor in (*module.named_parameters(recurse=False), *module.named_buffers("", False)):
        yield from _of_tensor(one.part(f".{name}", tensor), is_weight=True)
    yield from (one.part(f".{name}", child) for name, child in module.named_children())


def _of_layer(one: Captured) -> Iterator[Captured]:
    """The names of layers are left out, because Keras counts them through a whole process."""
    layer: Any = one.value
    inner = direct_layers_of(layer)
    yield one.part("", type(layer))
    yield from (one.part(f".layers[{number}]", child) for number, child in enumerate(inner))
    of_inner = {id(weight) for child in inner for weight in child.weights}
    for weight in (weight for weight in layer.weights if id(weight) not in of_inner):
        is_untouched = partial(_is_from_initializer, layer, weight)
        found = Weight(_thinned(weight.numpy()), keras_seed(), is_untouched)
        yield one.part(f".{weight.name}", found)
    yield one.part(".trainable", layer.trainable)
    for part in _public(one):
        is_number = is_constant(part.value) and is_users(type(layer).__module__)
        if (callable(part.value) and not _is(part.value, "keras", "Layer")) or (
            is_number and not part.name.endswith(".name")
        ):
            yield part


def _of_config(one: Captured) -> Iterator[Captured]:
    """Such as an initializer, a loss or a metric. Its name may be counted, too."""
    value: Any = one.value
    settings = [pair for pair in value.get_config().items() if is_constant(pair[1])]
    yield one.part("", f"{type(value).__name__} {[p for p in settings if p[0] != 'name']}")


def _is_from_initializer(layer: Any, weight: Any) -> bool:
    """An initializer of Keras gives the same values at each call."""
    initializer = getattr(layer, f"{weight.name.removesuffix('_kernel')}_initializer", None)
    return initializer is None or np.array_equal(
        initializer(weight.shape, weight.dtype), weight.numpy()
    )


def _thinned(array: Any) -> Any:
    flat = array.reshape(-1)
    return flat[:: len(flat) // _WEIGHT_VALUES + 1]
