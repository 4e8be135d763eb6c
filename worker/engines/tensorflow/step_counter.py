"""Counts the steps of compiled loops, so that another thread sees them move."""

from contextlib import AbstractContextManager, nullcontext

import tensorflow as tf

from fluffle.worker.engines.tensorflow.gpu import HOST
from fluffle.worker.training.progress import count_steps, is_watched


class StepCounter:
    """A variable on the host, which runs the loops. It neither waits for a GPU nor copies to it."""

    def __init__(self) -> None:
        with tf.device(HOST):
            self.variable = tf.Variable(0, dtype=tf.int64, trainable=False)

    def add(self) -> None:
        """Count a step, in the graph."""
        with tf.device(HOST):
            self.variable.assign_add(1, read_value=False)

    def shown(self) -> AbstractContextManager[object]:
        """Inside this context, the thread's ``WorkProgress`` has the steps from now on."""
        if not is_watched():
            return nullcontext()
        before = self._read()
        return count_steps(lambda: self._read() - before)

    def _read(self) -> int:
        with tf.device(HOST):
            return int(self.variable.numpy())
