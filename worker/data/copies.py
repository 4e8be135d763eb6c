"""Finds the copies of examples, and tells them from examples that are equal by nature.

An example's *signature* has a hash for each quarter of its inputs, and one for its targets. If
equal examples arise by chance, as with a few answers of yes or no, many others are nearly equal.
Copies have no such neighbours. So in data with very few columns, copies are found only if a data
set states them. All processes find the same copies.
"""

import math
from itertools import pairwise
from zlib import crc32

import numpy as np

from fluffle.schemas.tensors import Array
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.nested_arrays import Examples, named_leaves
from fluffle.worker.type_aliases import Nested

_QUARTERS = 4
#: Collected data often have some duplicates. Copies count from this share of the examples on, and
#: only if so many different examples have some.
_MIN_SHARE = 0.05
_MIN_COPIED = 3
#: Copies are this many times as frequent as chance explains.
_ABOVE_CHANCE = 10
#: A first pass reads only so many values of each example, which is enough for most data.
_FIRST_PASS = 64
#: A pass converts so many values at once, and is left out for more values or examples than these.
_AT_ONCE = 2**18
_MAX_VALUES = 2**30
_MAX_EXAMPLES = 2 * 10**6


def originals_of(examples: Examples) -> Array | None:
    """Returns for each example the index of its first copy, or None if there are no copies."""
    about = description_of(examples)
    if about.identities is not None and _surplus(about.identities) >= _MIN_SHARE:
        return _firsts(about.identities)
    for limit in (_FIRST_PASS, None):
        signatures = _signatures(examples, limit)
        if signatures is None or _surplus(keys := _keys(signatures)) < _MIN_SHARE:
            return None
    assert signatures is not None
    _, firsts, counts = np.unique(keys, return_index=True, return_counts=True)
    # The most frequent example may be a blank one.
    share = (len(keys) - len(counts) - counts.max() + 1) / len(keys)
    are_many = share >= _MIN_SHARE and (counts > 1).sum() >= _MIN_COPIED
    if are_many and share > _ABOVE_CHANCE * _chance_of_equal(signatures[firsts]):
        return _firsts(keys)
    if about.is_repeated and (times := np.gcd.reduce(counts)) > 1:
        return _firsts(np.argsort(np.argsort(keys, kind="stable")) // times)
    return None


def share_in_training(held_out: Examples, training: Examples) -> float:
    """Returns the share of held-out examples that are training examples, too. Returns 0 if the
    equal examples within the training data explain it.
    """
    own, other = description_of(held_out), description_of(training)
    if own.identities is not None and other.identities is not None:  # noqa: SIM102
        if share := _share_among(own.identities, other.identities):
            return share
    are_arrays = own.identities is None and other.identities is None
    for limit in (_FIRST_PASS, None) if are_arrays else (None,):
        found, known = _signatures(held_out, limit), _signatures(training, limit)
        if found is None or known is None:
            return 0.0
        if not (share := _share_among(own_keys := _keys(found), keys := _keys(known))):
            return 0.0
    originals = originals_of(training)
    expected = 2 * _surplus(keys if originals is None else keys[np.unique(originals)])
    count = len(own_keys)
    by_chance = min(0.1, 0.01 + 5 / count) + 3 * math.sqrt(expected / count)
    return share if share > expected + by_chance else 0.0


def signature_of(x: Nested, label: float) -> list[int] | None:
    """Returns the signature that one example would have in arrays, or None if it has objects."""
    try:
        values = np.concatenate([_words(array).ravel() for array in _arrays(x)])
    except Exception:  # NumPy calls the methods of such objects
        return None
    return [*(crc32(part.data) for part in _quarters(values)), crc32(np.float32(label).tobytes())]


def signatures_of_texts(tokens: list[Array]) -> Array:
    """Returns signatures in which a text is one value, because people do write equal texts."""
    signatures = np.zeros((len(tokens), _QUARTERS + 1), np.uint32)
    signatures[:, 0] = [crc32(text.tobytes()) for text in tokens]
    return signatures


def _signatures(examples: Examples, limit: int | None) -> Array | None:
    """limit: the number of values to read from the middle of each array's examples."""
    about = description_of(examples)
    if about.identities is not None or about.files is not None:  # x does not have the inputs
        return about.signatures
    try:
        x, y = ([_middle(array, limit) for array in _arrays(half)] for half in examples)
        count, values = len(x[0]), sum(array.size for array in (*x, *y))
        if not 0 < values <= _MAX_VALUES or count > _MAX_EXAMPLES:
            return None
        signatures = np.zeros((count, _QUARTERS + 1), np.uint32)
        step = max(1, _AT_ONCE * count // values)
        for start in range(0, count, step):
            rows = slice(start, start + step)
            inputs, targets = (
                np.hstack([_words(one[rows]).reshape(len(one[rows]), -1) for one in half])
                for half in (x, y)
            )
            for column, part in enumerate([*_quarters(inputs), targets]):
                if part.size:
                    each = np.ascontiguousarray(part).view(f"V{part[0].nbytes}").ravel().tolist()
                    signatures[rows, column] = [*map(crc32, each)]
    except Exception:  # a task's own code may take any objects
        return None
    return signatures


def _arrays(values: Nested) -> list[Array]:
    by_name = dict(named_leaves(values, ""))
    return [np.asarray(by_name[name]) for name in sorted(by_name)]


def _middle(array: Array, limit: int | None) -> Array:
    """Returns a view, because the array may lie on a disk."""
    if limit is None or not array.size:
        return array
    cuts: list[slice] = []
    for length in array.shape[:0:-1]:
        kept = min(length, limit)
        cuts.insert(0, slice((length - kept) // 2, (length + kept) // 2))
        limit //= kept
    return array[:, *cuts] if cuts else array


def _words(array: Array) -> Array:
    """Returns 32 bits for each value, which do not depend on the array's dtype."""
    if array.dtype.kind in "biuf":
        with np.errstate(over="ignore"):
            return array.astype(np.float32, copy=False).view(np.uint32)
    texts = (
        one if isinstance(one, bytes) else str.encode(one, errors="replace") for one in array.flat
    )
    return np.fromiter(map(crc32, texts), np.uint32).reshape(array.shape)


def _quarters(values: Array) -> list[Array]:
    ends = (values.shape[-1] * number // _QUARTERS for number in range(_QUARTERS + 1))
    return [values[..., start:end] for start, end in pairwise(ends)]


def _keys(signatures: Array) -> Array:
    keys = np.zeros(len(signatures), np.uint64)
    for column in signatures.T:
        keys = (keys + column) * np.uint64(0x9E3779B97F4A7C15)
    return keys


def _surplus(keys: Array) -> float:
    """Returns the share of the keys that equal an earlier one."""
    return int((np.diff(np.sort(keys)) == 0).sum()) / max(1, len(keys))


def _share_among(keys: Array, known: Array) -> float:
    """Returns the share of the keys that are known, or 0 if it is less than a hundredth."""
    if not (len(keys) and len(known)):
        return 0.0
    known = np.sort(known)
    share = float((known.take(np.searchsorted(known, keys), mode="clip") == keys).mean())
    return share if share >= 0.01 else 0.0


def _firsts(keys: Array) -> Array:
    _, firsts, places = np.unique(keys, return_index=True, return_inverse=True)
    return firsts[places]


def _chance_of_equal(distinct: Array) -> float:
    """Estimates from different examples how often a new one would equal one of them."""
    if_independent = float(len(distinct))
    for column in distinct.T[:_QUARTERS]:
        counts = np.unique(column, return_counts=True)[1]
        if_independent *= int(counts @ counts) / len(distinct) ** 2
    *but_for_quarter, but_for_targets = (
        _surplus(_keys(np.delete(distinct, column, axis=1))) for column in range(_QUARTERS + 1)
    )
    # One quarter may have all measurements of a table, and the others only its categories.
    return max(if_independent, sorted(but_for_quarter)[-2], but_for_targets)
