"""Trains on a stream in a compiled loop, for data that does not fit in memory.

One TensorFlow function trains a whole epoch. This function reads a ``tf.data`` iterator, which
prepares the next batches during the training. The loss, the optimizer and the metrics are the same
as in ``TensorFlowTrainer``.
"""

import math
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

import tensorflow as tf

from fluffle.schemas import Tensors, UserError
from fluffle.schemas.tensors import first_non_finite
from fluffle.worker.checks.missing_values import non_finite_value
from fluffle.worker.data.batched_sources import batched
from fluffle.worker.engines.tensorflow.batches import size_of
from fluffle.worker.engines.tensorflow.gpu import HOST
from fluffle.worker.engines.tensorflow.gpu_execution import GpuStep
from fluffle.worker.engines.tensorflow.graph_function import graph_function
from fluffle.worker.engines.tensorflow.step_counter import StepCounter
from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer
from fluffle.worker.tasks.task import StreamedTask
from fluffle.worker.training.algorithms.base import Batch
from fluffle.worker.training.interface import Job, TrainingResult
from fluffle.worker.training.keras.building import BUILDING, floats
from fluffle.worker.training.seeds import Purpose, seeds_of
from fluffle.worker.type_aliases import Graph, Nested, Tensor

#: Takes a batch, its size and a sum of losses. Trains on the batch, and returns the new sum.
_Adding = Callable[[Nested, Tensor, Tensor], Tensor]


class StreamingTrainer(TensorFlowTrainer):
    """Trains clients of a ``StreamedTask``. Test examples are in memory, as for other tasks."""

    adopts_plans = False

    def _train(self, whole: Tensors, job: Job, purpose: Purpose) -> TrainingResult:
        """Train a client. The result contains the number of examples in one epoch of the stream.

        Raises: UserError, or ValueError if ``whole`` does not fit the model or if the stream is
        empty.
        """
        assert isinstance(self.task, StreamedTask)
        weights = self._checked(whole)
        client = job.client
        seeds = self._seeds(job, purpose)
        begin, early, last, finish = self._loops
        begin(weights, tf.constant(seeds))
        self._values.begin()
        epochs = self._epochs(job)
        with self._counter.shown():
            for number in range(epochs):
                ((seed, _),) = seeds_of(f"{seeds[0]}:{number}", 1)
                with tf.device(HOST):
                    stream = self.task.stream(client, int(seed) & 0x7FFFFFFF)
                    size = self.plan.training.batch_size
                    batches = iter(batched(stream, size, self._whole is not None))
                if number == epochs - 1:
                    self._model.reset_metrics()
                loss, count = (last if number == epochs - 1 else early)(batches)
                if not count:
                    raise ValueError(f"client {client} has no examples")
        finish()
        values = self._named([v.value for v in self._weights])
        metrics = floats(self._results(loss))
        if not math.isfinite(metrics.get("loss", 0.0)) or first_non_finite(self._outward(values)):
            for x, y, *_ in batched(stream, size).as_numpy_iterator():
                if what := non_finite_value(self.task, x, y):
                    raise UserError(
                        f"stream(): the training of client {client} gave no numbers, and an "
                        f"example has {what}. Fill in the value, or remove the example."
                    )
        return TrainingResult(values, int(count), metrics)

    @cached_property
    def _loops(self) -> tuple[Graph, ...]:
        """Returns four functions: begin a training, run an epoch without metrics, run an epoch with
        metrics, and end the training.
        """
        with BUILDING:
            self._measured_examples("test", trains=False)  # creates the metrics' variables
            optimizer = self._local_optimizer
            (stage,) = self._stages

        def begin(weights: list[Tensor], seeds: Tensor) -> None:
            self._assign(weights, seeds[1:])
            optimizer.reset()

        def epoch(measured: bool) -> Graph:
            def step(examples: Nested) -> Tensor:
                return self._step(Batch(*examples), measured, stage)

            # The streams of different clients may have different shapes.
            loops: dict[tf.TypeSpec, Graph] = {}

            def run(batches: Any) -> Any:
                spec = tf.type_spec_from_value(batches)
                if spec not in loops:
                    adding = self._accumulating_step(step, batches.element_spec)
                    loops[spec] = graph_function(partial(_epoch, adding, self._counter))
                return loops[spec](batches)

            return run

        finish = graph_function(optimizer.finish)
        last = epoch(True)
        early = epoch(False) if self._gpu is None else last
        return graph_function(begin), early, last, finish

    def _accumulating_step(self, step: Callable[[Nested], Tensor], spec: Nested) -> _Adding:
        """Returns a function that runs the step on the trainer's device.

        spec: describes the stream's batches.
        """
        if self._gpu is None:

            def adding(batch: Nested, size: Tensor, loss: Tensor) -> Tensor:
                return loss + tf.cast(step(batch), tf.float32) * tf.cast(size, tf.float32)

            return adding
        full = self.plan.training.batch_size

        def zeros(column: tf.TensorSpec) -> Tensor:
            return tf.zeros([full, *column.shape[1:]], column.dtype)

        with BUILDING:
            on_gpu = GpuStep(step, spec)
            if all(one.shape[1:].is_fully_defined() for one in tf.nest.flatten(spec)):
                on_gpu.compile(tf.nest.map_structure(zeros, spec), self._obstacle)
            else:
                on_gpu.compile(None, "the stream's examples have different shapes")
        return lambda batch, size, loss: tf.cond(
            size == full, lambda: on_gpu.full(batch, loss), lambda: on_gpu.plain(batch, loss)
        )


def _epoch(adding: _Adding, counter: StepCounter, batches: Any) -> tuple[Tensor, Tensor]:
    """Train on all batches of an iterator. Returns the mean loss and the number of examples."""

    def body(_: Tensor, loss: Tensor, count: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        with tf.device(HOST):
            batch = batches.get_next_as_optional()
            more = batch.has_value()

        def train() -> tuple[Tensor, Tensor]:
            counter.add()
            with tf.device(HOST):
                examples = batch.get_value()
                size = size_of(examples)
            return adding(examples, size, loss), count + size

        return more, *tf.cond(more, train, lambda: (loss, count))

    start = tf.constant(True), tf.constant(0.0), tf.constant(0)
    _, loss, count = tf.while_loop(lambda more, *_: more, body, start, parallel_iterations=1)
    return loss / tf.cast(tf.maximum(count, 1), tf.float32), count
