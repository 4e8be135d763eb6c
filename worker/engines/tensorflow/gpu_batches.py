"""Keeps a task's examples for a GPU, so that a step never copies more than its own batch.

TensorFlow silently runs an operation on the host if it has no GPU kernel for the dtype, and copies
the operation's inputs there. It cannot gather most kinds of integers on a GPU, and it keeps int32
tensors on the host. So such examples are stored under another dtype with the same bits.
"""

import logging
import math

import tensorflow as tf

from fluffle.base.sizes import human_bytes
from fluffle.worker.data.nested_arrays import leaves
from fluffle.worker.engines.gpu_budget import Reservation
from fluffle.worker.engines.tensorflow.batches import TensorFlowBatches
from fluffle.worker.engines.tensorflow.gpu import HOST, Gpu
from fluffle.worker.tasks.task import Task
from fluffle.worker.type_aliases import Nested, Tensor

_log = logging.getLogger(__name__)


def batches_for(
    gpu: Gpu | None, task: Task, part: str, trains: bool, known: TensorFlowBatches | None = None
) -> TensorFlowBatches:
    """Returns the examples on the GPU if they may stay there, otherwise on the host.

    trains: False if they are only evaluated. known: the same examples for the other of these uses.
    """
    # A training may get room on the GPU that an evaluation did not get.
    if known is not None and not (trains and isinstance(known, HostBatches)):
        return known
    if gpu is None:
        return TensorFlowBatches.of(task, part)
    with tf.device(HOST):
        on_host = TensorFlowBatches.of(task, part) if known is None else known
    columns = [column for one in on_host.parts for column in leaves(one)]
    if any(column.dtype == tf.string for column in columns):  # a GPU cannot hold text
        return HostBatches(on_host, gpu)
    sizes = [column.shape.num_elements() * column.dtype.size for column in columns]
    if (reservation := gpu.reserve(sizes, trains)) is not None:
        try:
            return GpuBatches(on_host, gpu, reservation)
        except (tf.errors.ResourceExhaustedError, tf.errors.InternalError) as error:
            _log.debug("another process has taken the GPU's memory: %s", error)
    _log.info(
        f"The examples of {part}() have {human_bytes(sum(sizes))}, which is more than this process "
        f"may keep on the GPU. Each batch is copied to the GPU when "
        f"{'a training' if trains else 'an evaluation'} needs it."
    )
    return HostBatches(on_host, gpu)


class GpuBatches(TensorFlowBatches):
    """Examples in the GPU's memory. A selection is the indices of a batch."""

    def __init__(self, examples: TensorFlowBatches, gpu: Gpu, reservation: Reservation) -> None:
        super().__init__(examples.each(lambda column: _Column(column, gpu)), len(examples))
        self._gpu = gpu
        self._reservation = reservation

    def placed(self, indices: Tensor) -> Tensor:
        """Copy the indices of a whole epoch to the GPU at once."""
        with tf.device(self._gpu.name):
            return tf.cast(indices, tf.int64)

    def take(self, selection: Tensor) -> tuple[Nested, ...]:
        return self.each(lambda column: column.rows(selection))

    def first(self, count: int) -> tuple[Nested, Nested]:
        x, y, *_ = self.take(self.placed(tf.range(min(count, len(self)))))
        return x, y


class HostBatches(TensorFlowBatches):
    """Examples in the host's memory. A selection is a copy of a batch on the GPU."""

    def __init__(self, examples: TensorFlowBatches, gpu: Gpu) -> None:
        super().__init__(examples.parts, len(examples))
        self._gpu = gpu
        self._columns = [column for one in self.parts for column in leaves(one)]

    def select(self, indices: Tensor) -> list[Tensor]:
        with tf.device(HOST):
            rows = [_movable(tf.gather(column, indices)) for column in self._columns]
        with tf.device(self._gpu.name):
            return [one if one.dtype == tf.string else tf.identity(one) for one in rows]

    def take(self, selection: list[Tensor]) -> tuple[Nested, ...]:
        rows = iter(selection)
        return self.each(lambda column: _viewed(next(rows), column.dtype))

    def first(self, count: int) -> tuple[Nested, Nested]:
        with tf.device(HOST):
            return super().first(count)


class _Column:
    """One array of examples on the GPU. The integers of an example are packed into int64 words."""

    def __init__(self, column: Tensor, gpu: Gpu) -> None:
        self._dtype = column.dtype
        #: The shape of the whole array. With it, ``map_structure`` sees a column as an array.
        self.shape = column.shape
        self._width = math.prod(column.shape[1:])
        with tf.device(HOST):
            stored = _movable(column)
            self._unpacked_dtype = stored.dtype
            if stored.dtype.is_integer and stored.dtype != tf.int64:
                stored = self._packed(stored)
        with tf.device(gpu.name):
            self._stored = tf.identity(stored)

    def rows(self, indices: Tensor) -> Tensor:
        """Returns these examples, with their own dtype and shape."""
        words = tf.gather(self._stored, indices)
        if words.dtype == self._dtype:
            return words
        count = tf.shape(indices)[0]
        padded = self._stored.shape[1] * self._in_word
        values = tf.reshape(tf.bitcast(words, self._unpacked_dtype), [count, padded])
        if padded > self._width:
            values = values[:, : self._width]
        return _viewed(tf.reshape(values, [count, *self.shape[1:]]), self._dtype)

    @property
    def _in_word(self) -> int:
        """The number of values in one word."""
        return int(tf.int64.size // self._dtype.size)

    def _packed(self, column: Tensor) -> Tensor:
        count = column.shape[0]
        words = math.ceil(self._width / self._in_word)
        flat = tf.reshape(column, [count, self._width])
        padded = tf.pad(flat, [[0, 0], [0, words * self._in_word - self._width]])
        if self._in_word > 1:
            padded = tf.reshape(padded, [count, words, self._in_word])
        return tf.bitcast(padded, tf.int64)


def _movable(values: Tensor) -> Tensor:
    """Returns the same bits with a dtype that TensorFlow keeps in the GPU's memory."""
    return tf.bitcast(values, tf.uint32) if values.dtype == tf.int32 else values


def _viewed(values: Tensor, dtype: tf.DType) -> Tensor:
    return values if values.dtype == dtype else tf.bitcast(values, dtype)
