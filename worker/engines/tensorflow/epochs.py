"""Contains the TensorFlow loops over the batches of an epoch, and over several epochs."""

from dataclasses import dataclass

import tensorflow as tf

from fluffle.worker.engines.tensorflow.cpu_execution import Execution
from fluffle.worker.engines.tensorflow.gpu import HOST
from fluffle.worker.engines.tensorflow.gpu_execution import GpuExecution
from fluffle.worker.engines.tensorflow.step_counter import StepCounter
from fluffle.worker.type_aliases import Tensor

AnyExecution = Execution | GpuExecution

#: The largest number of examples of a client. An int32 can contain twice this number.
_MAX_EXAMPLES = 2**30


def order_of(indices: Tensor, seed: Tensor, number: Tensor) -> Tensor:
    """Returns the indices in the random order of epoch ``number``, the same on every device."""
    with tf.device(HOST):
        seed = tf.random.experimental.stateless_fold_in(seed, number)
        return tf.random.experimental.stateless_shuffle(indices, seed, alg="philox")


@dataclass(frozen=True)
class Epochs:
    """Trains epochs in the graph. Divides the examples into batches, and runs a step for each
    batch. The last batch may be shorter.
    """

    batch_size: int
    counter: StepCounter
    #: Whether to leave out a shorter last batch.
    whole: bool = False
    #: A variable that ends the loop before the next batch as soon as it is true.
    stopped: tf.Variable | None = None

    def mean(self, execution: AnyExecution, indices: Tensor) -> Tensor:
        """Run one step for each batch of these examples. Returns the mean loss of the examples."""
        batch_size = min(self.batch_size, _MAX_EXAMPLES)
        total = tf.size(indices)
        if self.whole:
            total -= total % batch_size
        loss = execution.summed(indices, total, batch_size, self._unless_stopped, self.counter.add)
        return loss / tf.cast(total, tf.float32)

    def shuffled(
        self,
        execution: AnyExecution,
        indices: Tensor,
        seed: Tensor,
        number: Tensor,
        examples: Tensor = None,
    ) -> Tensor:
        """Train epoch ``number`` on the examples in a new random order. Returns the mean loss of
        these examples.

        examples: the number of examples to use. If it is None, all examples are used.
        """
        order = order_of(indices, seed, number)
        return self.mean(execution, order if examples is None else order[:examples])

    def until(
        self, end: Tensor, execution: AnyExecution, indices: Tensor, seed: Tensor, number: Tensor
    ) -> Tensor:
        """Train the epochs from ``number`` up to, but not including, ``end``. Returns the number
        of the next epoch.
        """
        number, _ = tf.while_loop(
            lambda number, loss: self._unless_stopped(number < end),
            lambda number, loss: (number + 1, self.shuffled(execution, indices, seed, number)),
            (number, tf.constant(0.0)),
            parallel_iterations=1,
        )
        return number

    def _unless_stopped(self, more: Tensor) -> Tensor:
        """Returns the loop's condition, which also requires ``more`` to be true."""
        if self.stopped is None:
            return more
        with tf.device(HOST):  # on a GPU, each step would wait for this answer
            return tf.logical_and(more, tf.logical_not(self.stopped))
