"""Reads a ``tf.data.Dataset``, a ``PyDataset`` or a PyTorch ``DataLoader`` into arrays.

Each process reads these batches separately, and each example must have the same index in all
processes. If the examples come in a fixed order, they keep it. Otherwise, this module sorts them by
their digests.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

import numpy as np
import psutil

from fluffle.base.logs import WarnOnce
from fluffle.base.memory import memory
from fluffle.base.sizes import human_bytes
from fluffle.schemas import UserError
from fluffle.worker.data.dataset_members import members_of
from fluffle.worker.data.description import Batching, Description, Numbering, with_description
from fluffle.worker.data.nested_arrays import (
    Examples,
    about_weights,
    count_examples,
    leaves,
    map_structure,
    no_targets,
)
from fluffle.worker.data.stated_classes import numbering_of
from fluffle.worker.type_aliases import Leaf, Nested

if TYPE_CHECKING:
    import tensorflow as tf

_warn = WarnOnce(logging.getLogger(__name__), in_scripts=True)

#: Data of unknown length get a warning after this many seconds or bytes.
_LONG_S = 10
_MANY_BYTES = 2**28
#: The free memory is looked up whenever this many more bytes have been read.
_CHECK_BYTES = 2**24
#: An estimate of the bytes that an array needs besides its values. It matters in small batches.
_ARRAY_BYTES = 256
_IF_ENDLESS = "If it never ends, keep one pass over the examples, as with take(steps_per_epoch)."
#: The number of batches to prepare in advance.
_AHEAD = 2
#: If a data set yields single examples, Fluffle reads them in batches of this size.
_AT_ONCE = 1024
_KEEPS_LABELS = re.compile(
    "_?(Batch|Cache|Concatenate|Options|Prefetch|Repeat|Shard|Shuffle|Skip|Take|Unbatch)Dataset"
)


class NoBatches(UserError):
    """A data set is empty."""


def are_batches(data: object) -> bool:
    """Returns whether Keras's ``fit`` accepts this object as batches. Does not read a batch."""
    return any(hasattr(data, name) for name in ("element_spec", "num_batches", "batch_sampler"))


def have_only_inputs(data: Any, part: str) -> bool:
    """Returns whether each batch is an array or a dict, which ``fit`` takes as x alone."""
    # To read a batch of a tf.data.Dataset would change how it shuffles the next time.
    batch = data.element_spec if hasattr(data, "element_spec") else next(_batches(data, part), ())
    return not isinstance(batch, Sequence)


def batches_to_arrays(
    data: Any, part: str, again: Callable[[], Any] | None, only_inputs: bool = False
) -> Examples:
    """Returns the examples of all batches as arrays (x, y), in an order that is the same in
    every process.

    part: the name of these examples in an error message.
    again: a function that makes the batches again, as another process does. If they then come in
    the same order, the examples keep it. None: the examples are always sorted.
    only_inputs: whether each batch is x alone.
    Raises: UserError if the batches never end, are not pairs (x, y), or differ on a second reading.
    """
    batches = [*_within_memory(_pairs(data, part, only_inputs), data, part)]
    if not batches:
        raise NoBatches(f"{part} returned a {type(data).__name__} that has no batches")
    try:
        x, y = (
            map_structure(lambda *arrays: np.concatenate(arrays), *column)
            for column in zip(*batches, strict=True)
        )
    except ValueError as error:
        raise UserError(
            f"{part} returned batches whose examples differ in shape. Pad or cut the examples to "
            f"one length ({error})."
        ) from None
    batching = Batching(max(count_examples(targets) for _, targets in batches), count_examples(y))
    description = Description(
        batchings=() if _has_single_examples(data) else (batching,),
        numberings=_numberings(data, y, part),
        is_repeated="Repeat" in _steps(data),
    )
    del batches  # free this memory before the next copy is made
    digests = _digests(x, y)
    first_batch = _digests(*next(_pairs(data, part, only_inputs)))
    if not set(first_batch) <= set(digests):
        raise _unstable_data_error(data, part)
    # With cache(), a shuffled data set repeats its order here, but not in the next process.
    may_be_fixed = first_batch == digests[: len(first_batch)] and "Shuffle" not in _steps(data)
    if again and may_be_fixed and _has_order(_pairs(again(), part, only_inputs), digests):
        return with_description(x, y, description)
    order = sorted(range(len(digests)), key=digests.__getitem__)
    x, y = (map_structure(lambda array: array[order], half) for half in (x, y))
    return with_description(x, y, description)


def _within_memory(
    batches: Iterator[tuple[Nested, Nested]], data: Any, part: str
) -> Iterator[tuple[Nested, Nested]]:
    """Yields the batches, which the caller keeps.

    Raises: UserError if their number is unknown, and the free memory is too small to join them.
    """
    if _has_length(data):
        yield from batches
        return
    what = f"{part} returned a {type(data).__name__} of unknown length"
    start = time.monotonic()
    size = checked = 0
    for batch in batches:
        size += sum(array.nbytes + _ARRAY_BYTES for half in batch for array in leaves(half))
        if size > _MANY_BYTES or time.monotonic() - start > _LONG_S:
            _warn(f", which is still being read into memory. {_IF_ENDLESS}", prefix=what)
        if size > checked + _CHECK_BYTES:
            checked = size
            if size > memory()[1] + psutil.swap_memory().free:
                raise UserError(
                    f"{what}, and after {human_bytes(size)} there is no memory for more. "
                    f"{_IF_ENDLESS} Otherwise, write a StreamedTask."
                )
        yield batch


def _has_length(data: Any) -> bool:
    try:
        return hasattr(data, "num_batches") or len(data) >= 0
    except TypeError, NotImplementedError:
        return False


def _has_order(batches: Iterator[tuple[Nested, Nested]], digests: Sequence[bytes]) -> bool:
    """Returns whether the batches have the examples with these digests, in this order."""
    read = (digest for batch in batches for digest in _digests(*batch))
    return all(new == old for new, old in zip_longest(read, digests))


def _steps(data: Any) -> str:
    """Returns the names of the steps of a ``tf.data.Dataset``, the last step first, or ""."""
    if not hasattr(data, "element_spec"):
        return ""
    steps = [data]
    for step in steps:
        steps += [source for source in _inputs(step) if source not in steps]
    return " ".join(type(step).__name__ for step in steps)


def _inputs(step: Any) -> list[Any]:
    """Returns the steps before a step of a ``tf.data.Dataset``, which keeps them in attributes."""
    values = getattr(step, "__dict__", {}).values()
    held = (
        one for value in values for one in (value if isinstance(value, list | tuple) else [value])
    )
    return [*dict.fromkeys(one for one in held if hasattr(one, "as_numpy_iterator"))]


def _numberings(data: Any, y: Nested, part: str) -> tuple[Numbering, ...]:
    """Returns the classes that the data state. Steps such as ``prefetch`` lack them."""
    if hasattr(data, "batch_sampler"):
        members = members_of(getattr(data, "dataset", None), part)
        return tuple(one for own in members for one in numbering_of(own.data, None, own.name))
    if not hasattr(data, "element_spec"):
        return numbering_of(data, y, part)
    found: list[Numbering] = []
    is_joined = "Concatenate" in _steps(data)
    steps = [(data, True)]
    for step, is_direct in steps:
        if hasattr(step, "class_names"):
            # After ``concatenate``, y also has the labels of other data sets.
            found += numbering_of(step, None if is_direct and is_joined else y, part)
            continue
        keeps = is_direct and bool(_KEEPS_LABELS.fullmatch(type(step).__name__))
        steps += [(source, keeps) for source in _inputs(step) if (source, keeps) not in steps]
    return tuple(found)


def _unstable_data_error(data: Any, part: str) -> UserError:
    """Returns the error for batches that have other examples on a second reading."""
    remedy = (
        "If the cause is random augmentation of the inputs alone, move it into the model, as "
        "layers. Augmentation that also changes the targets, such as mixup, belongs in the model's "
        "train_step(), because layers do not get the targets."
    )
    steps = _steps(data)
    if re.search("(Take|Skip|Shard).*Shuffle", steps):
        remedy = (
            "It is shuffled before take() or skip() or shard(), so the parts mix. Give Keras's "
            "loaders, such as image_dataset_from_directory, shuffle=False, even with a seed. Write "
            "each shuffle as shuffle(…, seed=0, reshuffle_each_iteration=False)."
        )
    elif "Shuffle" in steps or hasattr(data, "batch_sampler"):
        remedy += " If it shuffles and drops the last batch, keep that batch."
    return UserError(
        f"{part} returned a {type(data).__name__} that gives different examples each time it is "
        f"read. {remedy}"
    )


def _pairs(data: Any, part: str, only_inputs: bool) -> Iterator[tuple[Nested, Nested]]:
    for batch in _batches(data, part):
        yield _pair((batch, no_targets(batch)) if only_inputs else batch, part)


def _batches(data: Any, part: str) -> Iterator[Any]:
    if hasattr(data, "element_spec"):
        return _tf_batches(data, part)
    if not hasattr(data, "num_batches"):
        batches: Iterator[Any] = iter(data)
        return batches
    if data.num_batches is None:
        raise _endless_data_error(data, part)
    return (data[index] for index in range(data.num_batches))


def _tf_batches(data: Any, part: str) -> Iterator[Any]:
    import tensorflow as tf

    if data.cardinality() == tf.data.INFINITE_CARDINALITY:
        raise _endless_data_error(data, part)
    specs = tf.nest.flatten(data.element_spec)
    if not all(isinstance(spec, tf.TensorSpec) for spec in specs):
        raise UserError(
            f"{part} returned ragged or sparse tensors. Make these tensors dense with to_tensor()."
        )
    if _has_single_examples(data):
        data = batched(data, _AT_ONCE)
    batches: Iterator[Any] = data.as_numpy_iterator()
    return batches


def _has_single_examples(data: Any) -> bool:
    if not hasattr(data, "element_spec"):
        return False
    import tensorflow as tf

    return any(spec.shape.rank == 0 for spec in tf.nest.flatten(data.element_spec))


def _endless_data_error(data: Any, part: str) -> UserError:
    return UserError(
        f"{part} returned a {type(data).__name__} that never ends. Remove repeat(). If the data "
        "do not fit into memory, write a StreamedTask."
    )


def _pair(batch: Any, part: str) -> tuple[Nested, Nested]:
    if not isinstance(batch, Sequence) or len(batch) != 2:
        of = "an array" if hasattr(batch, "shape") else f"a {type(batch).__name__}"
        if isinstance(batch, Sequence):
            of = f"{len(batch)} parts"
        raise UserError(
            f"{part} returned batches of {of}. Each batch must be (x, y).{about_weights(batch)}"
        )
    return map_structure(_array, batch[0]), map_structure(_array, batch[1])


def _array(values: Any) -> Leaf:
    """Returns an array. Converts TensorFlow's text from bytes to str."""
    array = np.asarray(values)
    if array.dtype != object:
        return array
    return np.char.decode(array.astype(bytes), "utf-8")


def batched(stream: tf.data.Dataset, size: int, whole: bool = False) -> tf.data.Dataset:
    """Returns a stream in batches. With ``whole``, a shorter last batch is left out."""
    import tensorflow as tf

    specs = tf.nest.flatten(stream.element_spec)
    if all(spec.shape.is_fully_defined() for spec in specs):
        batches = stream.batch(size, drop_remainder=whole)
    else:
        batches = stream.padded_batch(size, drop_remainder=whole)
    return batches.prefetch(_AHEAD)


def _digests(x: Nested, y: Nested) -> list[bytes]:
    arrays = [*leaves(x), *leaves(y)]
    return [
        blake2b(b"".join(_bytes(array[row]) for array in arrays), digest_size=16).digest()
        for row in range(count_examples(y))
    ]


def _bytes(values: Leaf) -> bytes:
    """Returns an example's bytes. The bytes of a text do not depend on other texts, although the
    longest text determines the array's dtype.
    """
    return repr(values.tolist()).encode() if values.dtype.kind == "U" else values.tobytes()
