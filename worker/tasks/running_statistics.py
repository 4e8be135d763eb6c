"""Recognises the running means and variances of batch normalisation among a model's arrays.

Clients send the values of these arrays, not deltas, because a variance plus several deltas can be
negative.
"""

import re
from collections.abc import Collection, Mapping
from typing import Any

from numpy.typing import NDArray

from fluffle.schemas.tensors import is_float

_NAMES = re.compile(
    # PyTorch, MXNet, Keras, and the layers that people write after them, such as running_std_0
    r"(\b|_)(running|moving)_(mean|var(iance)?|std(dev)?|cov(ar(iance)?)?|min|max)(_\d+)?(:0)?$"
    r"|\bbatch_stats\b.*\b(mean|var)$"  # Flax
    r"|\b(mean|var)_ema\b.*\b(average|hidden)$"  # Haiku
    r"|\._(mean|variance)$"  # PaddlePaddle
)
#: The values of a new layer: its scale, its shift, its mean and its variance.
_NEW_LAYER = (1, 0, 0, 1)


def statistics_in(arrays: Mapping[str, NDArray[Any]]) -> set[str]:
    """Returns the names of the running statistics. arrays: the weights of version 0, in order.

    >>> import numpy as np
    >>> statistics_in({"bn.weight": np.ones(2), "bn.running_var": np.ones(2)})
    {'bn.running_var'}
    >>> statistics_in({"running_mean_net.weight": np.ones(2), "renorm.running_std": np.ones(2)})
    {'renorm.running_std'}
    """
    if _are_numbered(arrays):
        return _before_counters(arrays) | _of_new_layers(arrays)
    return named_statistics(arrays)


def named_statistics(arrays: Mapping[str, NDArray[Any]]) -> set[str]:
    """Returns the running statistics that have one of the usual names."""
    return {name for name, array in arrays.items() if is_float(array) and _NAMES.search(name)}


def stated_statistics(arrays: Collection[str], stated: Collection[str]) -> set[str]:
    """Returns the arrays that a task names in ``running_statistics``, which may be one name."""
    if isinstance(stated, str) and stated in arrays:
        return {stated}
    return {name for name in arrays if name in stated}


def _are_numbered(arrays: Mapping[str, NDArray[Any]]) -> bool:
    """Returns whether the names only number a list of arrays, such as arr_0, arr_1, …"""
    return len({name.rstrip("0123456789") for name in arrays}) == 1


def _before_counters(arrays: Mapping[str, NDArray[Any]]) -> set[str]:
    """In PyTorch's order, a layer's mean and variance come before its number of batches."""
    names = [*arrays]
    found: set[str] = set()
    for mean, variance, counter in zip(names, names[1:], names[2:], strict=False):
        is_counter = arrays[counter].dtype.kind == "i" and arrays[counter].shape == ()
        if is_counter and _are_alike(arrays[mean], arrays[variance]):
            found |= {mean, variance}
    return found


def _of_new_layers(arrays: Mapping[str, NDArray[Any]]) -> set[str]:
    """Keras's lists have no counter, so only the values of an untrained layer reveal it."""
    names = [*arrays]
    found: set[str] = set()
    for layer in zip(names, names[1:], names[2:], names[3:], strict=False):
        values = [arrays[name] for name in layer]
        pairs = zip(values, _NEW_LAYER, strict=True)
        if _are_alike(*values) and all((array == value).all() for array, value in pairs):
            found |= set(layer[2:])
    return found


def _are_alike(*arrays: NDArray[Any]) -> bool:
    """Returns whether these are floating-point vectors of one length."""
    return all(is_float(one) and one.shape == (arrays[0].size,) for one in arrays)
