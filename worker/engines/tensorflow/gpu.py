"""The GPU on which TensorFlow trains."""

from collections.abc import Sequence
from dataclasses import dataclass

import tensorflow as tf

from fluffle.worker.engines.gpu_budget import Reservation, reserve
from fluffle.worker.engines.gpu_discovery import free_bytes
from fluffle.worker.type_aliases import Variable

#: TensorFlow's name for the processor and the memory of the machine itself.
HOST = "/CPU:0"


@dataclass(frozen=True)
class Gpu:
    """A device with its own memory, which the host reaches only over a slow bus."""

    #: TensorFlow's name for the device.
    name: str = "/GPU:0"
    #: The most bytes of examples to keep on the device. None: the GPU's budget decides.
    room: int | None = None

    def reserve(self, sizes: Sequence[int], trains: bool) -> Reservation | None:
        """As ``gpu_budget.reserve``. The examples must also leave half of the free memory."""
        if self.room is not None:
            return Reservation() if sum(sizes) <= self.room else None
        free = free_bytes()
        return reserve(sizes, trains) if free is None or sum(sizes) <= free // 2 else None


def gpu_in_use() -> Gpu | None:
    """Returns the GPU on which TensorFlow places its operations, or None if it uses the CPU."""
    return Gpu() if tf.config.get_visible_devices("GPU") else None


def counter() -> Variable:
    """Returns a variable for counting steps, which starts at 0."""
    # TensorFlow keeps int32 variables on the host, where a step on a GPU cannot reach them.
    dtype = tf.int32 if gpu_in_use() is None else tf.int64
    return tf.Variable(0, dtype=dtype, trainable=False)
