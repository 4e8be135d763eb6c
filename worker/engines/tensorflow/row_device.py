"""Rows of updates as TensorFlow's tensors (``schemas.rows``)."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from fluffle.schemas.tensors import Array
from fluffle.worker.engines.gpu_discovery import room_bytes
from fluffle.worker.engines.tensorflow.gpu import Gpu
from fluffle.worker.engines.tensorflow.graph_function import graph_function
from fluffle.worker.type_aliases import Tensor


class TensorFlowDevice:
    """A ``RowDevice``."""

    def __init__(self, gpu: Gpu) -> None:
        self._name = gpu.name

    def free_bytes(self) -> int:
        return room_bytes()

    def to_host(self, values: Tensor) -> Array:
        return np.asarray(values)

    def weighted_sum(
        self, start: NDArray[np.float64] | None, terms: Sequence[tuple[float, Any]]
    ) -> NDArray[np.float64]:
        with tf.device(self._name):
            total = tf.zeros(terms[0][1].shape, tf.float64) if start is None else tf.constant(start)
            weights = tf.unstack(tf.constant([weight for weight, _ in terms], tf.float64))
            for weight, (_, values) in zip(weights, terms, strict=True):
                total += tf.cast(values, tf.float64) * weight
        summed: NDArray[np.float64] = total.numpy()
        return summed


def row_function(places: Array, is_delta: bool) -> Callable[..., tuple[Tensor, Tensor]]:
    """Returns a function of the trained tensors and their base. It returns the row, and its
    measures as ``RowMaker.arrays`` takes them.
    """

    def joined(tensors: list[Tensor]) -> Tensor:
        return tf.concat([tf.reshape(one, [-1]) for one in tensors], 0)

    def row(trained: list[Tensor], base: list[Tensor]) -> tuple[Tensor, Tensor]:
        weights = joined(trained)
        change = weights - joined(base)
        values = change if is_delta else weights
        square = tf.reduce_sum(tf.square(tf.cast(change, tf.float64)), keepdims=True)
        return values, tf.concat([square, tf.cast(tf.gather(values, places), tf.float64)], 0)

    traced: Callable[..., tuple[Tensor, Tensor]] = graph_function(row)
    return traced
