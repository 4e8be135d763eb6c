"""The GPU on which TensorFlow trains."""

from __future__ import annotations

from dataclasses import dataclass

import tensorflow as tf

from fluffle.worker.aliases import Variable
from fluffle.worker.engines.gpus import free_bytes

#: TensorFlow's name for the processor and the memory of the machine itself.
HOST = "/CPU:0"


@dataclass(frozen=True)
class Gpu:
    """A device with its own memory, which the host reaches only over a slow bus."""

    #: TensorFlow's name for the device.
    name: str = "/GPU:0"
    #: The most bytes of examples to keep on the device. None: half of its free memory.
    room: int | None = None

    def has_room(self, size: int) -> bool:
        """Returns whether examples of this many bytes leave enough memory for trainings."""
        if self.room is not None:
            return size <= self.room
        free = free_bytes()
        return free is None or size <= free // 2


def gpu_in_use() -> Gpu | None:
    """Returns the GPU on which TensorFlow places its operations, or None if it uses the CPU."""
    return Gpu() if tf.config.get_visible_devices("GPU") else None


def counter() -> Variable:
    """Returns a variable for counting steps, which starts at 0."""
    # TensorFlow keeps int32 variables on the host, where a step on a GPU cannot reach them.
    dtype = tf.int32 if gpu_in_use() is None else tf.int64
    return tf.Variable(0, dtype=dtype, trainable=False)
