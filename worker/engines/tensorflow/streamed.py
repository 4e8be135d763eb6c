"""Trains on a stream in a compiled loop, for data that does not fit in memory.

One TensorFlow function trains a whole epoch. This function reads a ``tf.data`` iterator, which
prepares the next batches during the training. The loss, the optimizer and the metrics are the same
as in ``Trainer``.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

import tensorflow as tf

from fluffle.schemas import Tensors
from fluffle.worker.aliases import Graph, Tensor
from fluffle.worker.engines.tensorflow.trainer import Trainer
from fluffle.worker.tasks.batches import batched
from fluffle.worker.tasks.task import StreamedTask
from fluffle.worker.training.algorithms.base import Batch
from fluffle.worker.training.building import BUILDING, floats
from fluffle.worker.training.interface import Job, TrainingResult
from fluffle.worker.training.seeds import Purpose, seeds_of


class StreamingTrainer(Trainer):
    """Trains clients of a ``StreamedTask``. Test examples are in memory, as for other tasks."""

    adopts_plans = False

    def _train(self, whole: Tensors, job: Job, purpose: Purpose = "order") -> TrainingResult:
        """Train a client. The result contains the number of examples in one epoch of the stream.

        Raises: UserError, or ValueError if ``whole`` does not fit the model or if the stream is
        empty.
        """
        assert isinstance(self.task, StreamedTask)
        weights, client, seeds = self._checked(whole), job.client, self._seeds(job, purpose)
        begin, early, last, finish = self._loops
        begin(weights, tf.constant(seeds))
        self._values.begin()
        epochs = self._epochs(job)
        for number in range(epochs):
            ((seed, _),) = seeds_of(f"{seeds[0]}:{number}", 1)
            stream = self.task.stream(client, int(seed) & 0x7FFFFFFF)
            batches = iter(batched(stream, self.plan.training.batch_size, self._whole is not None))
            if number == epochs - 1:
                self._model.reset_metrics()
            loss, count = (last if number == epochs - 1 else early)(batches)
            if not count:
                raise ValueError(f"client {client} has no examples")
        finish()
        values = self._named([v.value for v in self._weights])
        metrics = floats(self._results(loss))
        return TrainingResult(values, int(count), metrics)

    @cached_property
    def _loops(self) -> tuple[Graph, ...]:
        """Returns four functions: begin a training, run an epoch without metrics, run an epoch with
        metrics, and end the training.
        """
        with BUILDING:
            self._measured_examples("test")  # creates the metrics' variables
            optimizer, (stage,) = self._local_optimizer, self._stages

        def begin(weights: list[Tensor], seeds: Tensor) -> None:
            self._assign(weights, seeds[1:])
            optimizer.reset()

        def epoch(measured: bool) -> Graph:
            def run(batches: Any) -> tuple[Tensor, Tensor]:
                def body(_: Tensor, loss: Tensor, count: Tensor) -> tuple[Tensor, Tensor, Tensor]:
                    batch = batches.get_next_as_optional()

                    def train() -> tuple[Tensor, Tensor]:
                        examples = batch.get_value()
                        size = tf.shape(tf.nest.flatten(examples[1])[0])[0]
                        mean = self._step(Batch(*examples), measured, stage)
                        added = tf.cast(mean, tf.float32) * tf.cast(size, tf.float32)
                        return loss + added, count + size

                    more = batch.has_value()
                    return more, *tf.cond(more, train, lambda: (loss, count))

                start = tf.constant(True), tf.constant(0.0), tf.constant(0)
                _, loss, count = tf.while_loop(
                    lambda more, *_: more, body, start, parallel_iterations=1
                )
                return loss / tf.cast(tf.maximum(count, 1), tf.float32), count

            return tf.function(run, autograph=False)

        finish = tf.function(optimizer.finish, autograph=False)
        return tf.function(begin, autograph=False), epoch(False), epoch(True), finish
