"""Reads a ``tf.data.Dataset``, a ``PyDataset`` or a PyTorch ``DataLoader`` into arrays.

Each process reads these batches separately, and may get the examples in another order. But each
example must have the same index in all processes. So this module sorts the examples by their
digests.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

import numpy as np

from fluffle.schemas import UserError
from fluffle.worker.aliases import Leaf, Nested
from fluffle.worker.tasks.structure import count_of, leaves, mapped

if TYPE_CHECKING:
    import tensorflow as tf

#: The number of batches to prepare in advance.
_AHEAD = 2
#: If a data set yields single examples, Fluffle reads them in batches of this size.
_AT_ONCE = 1024


def are_batches(found: object) -> bool:
    """Returns whether Keras's ``fit`` accepts this object as batches. Does not read a batch."""
    return any(hasattr(found, name) for name in ("element_spec", "num_batches", "batch_sampler"))


def out_of_batches(found: Any, part: str) -> tuple[Nested, Nested]:
    """Returns the examples of all batches as arrays (x, y), in an order that is the same in
    every process.

    part: the name of these examples in an error message. Raises: UserError if the batches never
    end, are not pairs (x, y), or differ on a second reading.
    """
    batches = [_pair(batch, part) for batch in _batches(found, part)]
    if not batches:
        raise UserError(f"{part} returned a {type(found).__name__} that has no batches")
    try:
        x, y = (
            mapped(lambda *arrays: np.concatenate(arrays), *column)
            for column in zip(*batches, strict=True)
        )
    except ValueError as error:
        raise UserError(
            f"{part} returned batches whose examples differ in shape. Pad or cut the examples to "
            f"one length ({error})."
        ) from None
    del batches  # free this memory before the next copy is made
    digests = _digests(x, y)
    again = _digests(*_pair(next(_batches(found, part)), part))
    if not set(again) <= set(digests):
        raise UserError(
            f"{part} returned a {type(found).__name__} that gives different examples each time it "
            "is read. If the cause is random augmentation, move the augmentation into the model, "
            "as layers."
        )
    order = sorted(range(len(digests)), key=digests.__getitem__)
    return mapped(lambda array: array[order], x), mapped(lambda array: array[order], y)


def _batches(found: Any, part: str) -> Iterator[Any]:
    if hasattr(found, "element_spec"):
        return _of_tensorflow(found, part)
    if not hasattr(found, "num_batches"):
        return iter(found)
    if found.num_batches is None:
        raise _endless(found, part)
    return (found[index] for index in range(found.num_batches))


def _of_tensorflow(found: Any, part: str) -> Iterator[Any]:
    import tensorflow as tf

    if found.cardinality() == tf.data.INFINITE_CARDINALITY:
        raise _endless(found, part)
    specs = tf.nest.flatten(found.element_spec)
    if not all(isinstance(spec, tf.TensorSpec) for spec in specs):
        raise UserError(
            f"{part} returned ragged or sparse tensors. Make these tensors dense with to_tensor()."
        )
    if any(spec.shape.rank == 0 for spec in specs):  # the data set yields single examples
        found = batched(found, _AT_ONCE)
    batches: Iterator[Any] = found.as_numpy_iterator()
    return batches


def _endless(found: Any, part: str) -> UserError:
    return UserError(
        f"{part} returned a {type(found).__name__} that never ends. Remove repeat(). If the data "
        "do not fit into memory, write a StreamedTask."
    )


def _pair(batch: Any, part: str) -> tuple[Nested, Nested]:
    if not isinstance(batch, Sequence) or len(batch) != 2:
        of = "an array" if hasattr(batch, "shape") else f"a {type(batch).__name__}"
        if isinstance(batch, Sequence):
            of = f"{len(batch)} parts"
        raise UserError(f"{part} returned batches of {of}. Each batch must be (x, y).")
    x, y = (mapped(_array, one) for one in batch)
    return x, y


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
        for row in range(count_of(y))
    ]


def _bytes(values: Leaf) -> bytes:
    """Returns an example's bytes. The bytes of a text do not depend on other texts, although the
    longest text determines the array's dtype.
    """
    return repr(values.tolist()).encode() if values.dtype.kind == "U" else values.tobytes()
