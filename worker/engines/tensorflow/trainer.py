"""Trains clients on TensorFlow. The whole local training of a client is one TensorFlow function.

Epochs, shuffling, batches, gradients, the optimizer and the metrics are loops and kernels in one
graph. All trainers of the process share one tensor of examples. The trainer calls the Keras model
only while it traces the graph, which happens once for each trainer.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.tables.algorithms import ALGORITHMS
from fluffle.schemas.tensors import Array
from fluffle.worker.data.nested_arrays import map_structure, targets_or_none
from fluffle.worker.engines.tensorflow.batches import TensorFlowBatches, size_of
from fluffle.worker.engines.tensorflow.cpu_execution import Execution
from fluffle.worker.engines.tensorflow.epochs import AnyExecution, Epochs
from fluffle.worker.engines.tensorflow.gpu import HOST, Gpu, gpu_in_use
from fluffle.worker.engines.tensorflow.gpu_accuracy import keep_accuracy_on_gpu
from fluffle.worker.engines.tensorflow.gpu_batches import batches_for
from fluffle.worker.engines.tensorflow.gpu_execution import GpuExecution, xla_obstacle
from fluffle.worker.engines.tensorflow.gradients import LossScaled, gradients_of
from fluffle.worker.engines.tensorflow.graph_function import graph_function
from fluffle.worker.engines.tensorflow.internals import call_unchecked
from fluffle.worker.engines.tensorflow.micro_batches import accumulate_gradients
from fluffle.worker.engines.tensorflow.row_device import TensorFlowDevice, row_function
from fluffle.worker.engines.tensorflow.schedules import LocalOptimizer
from fluffle.worker.engines.tensorflow.shared_graph import with_other_variables
from fluffle.worker.engines.tensorflow.step_counter import StepCounter
from fluffle.worker.engines.tensorflow.turn_values import ValuesOfTurn
from fluffle.worker.tasks.keras.losses import compile_model
from fluffle.worker.tasks.keras.sample_weights import broadcast_weights
from fluffle.worker.tasks.task import Task
from fluffle.worker.training.algorithms.base import Algorithm, Batch, Context, Given
from fluffle.worker.training.algorithms.registry import algorithms_code, algorithms_loss
from fluffle.worker.training.interface import Job, TrainingResult
from fluffle.worker.training.interrupt import TrainingStopped, poll_for_stop
from fluffle.worker.training.keras.building import BUILDING, floats
from fluffle.worker.training.keras.dataset_metrics import Predicted, outputs_of
from fluffle.worker.training.keras.local_state import reset_recurrent_states
from fluffle.worker.training.keras.micro_batches import divisor_of
from fluffle.worker.training.keras.trainer import KerasTrainer
from fluffle.worker.training.keras.variables import overrides_method, tables_of, weights_of
from fluffle.worker.training.model_trainer import EVALUATION_BATCH
from fluffle.worker.training.phases import Stage
from fluffle.worker.training.rows import RowMaker
from fluffle.worker.training.seeds import Purpose
from fluffle.worker.training.tensor_cache import TensorCache
from fluffle.worker.type_aliases import Nested

_bases = TensorCache(lambda arrays: [*map(tf.convert_to_tensor, arrays)])
#: The examples of each task, by part, device, and whether they are trained.
_tensors: WeakKeyDictionary[Task, dict[tuple[str, Gpu | None, bool], TensorFlowBatches]] = (
    WeakKeyDictionary()
)
#: Trainers with a compiled training, which other trainers reuse.
_compiled: WeakSet[TensorFlowTrainer] = WeakSet()


class TensorFlowTrainer(KerasTrainer):
    """Trains clients and evaluates a Keras model on TensorFlow. Each thread has its own trainer."""

    def __init__(self, plan: Plan, gpu: Gpu | None = None) -> None:
        """gpu: by default, the GPU that TensorFlow uses, if there is one.

        Raises: UserError for models and plans that cannot be trained.
        """
        self._gpu = gpu or gpu_in_use()
        super().__init__(plan)
        self._row_device = TensorFlowDevice(self._gpu) if self._gpu else None
        #: The compiled ``row_function``, for deltas (True) and for weights.
        self._row_functions: dict[bool, Callable[..., Any]] = {}
        self._weights = [*weights_of(self._model).values()]
        self._tables = tables_of(self._model)
        #: A TensorFlow variable that becomes true when the training should stop.
        self._stopped = _flag()
        self._counter = StepCounter()
        self._has_metrics = False
        #: The compiled evaluations, by part of the examples.
        self._measuring: dict[str, tuple[Any, AnyExecution]] = {}
        #: With micro batches: what the loss that was traced last divides by.
        self._divisor: Any = None
        self._values = ValuesOfTurn(self._parameters)
        self._context = Context(
            self._parameters,
            self._loss_of,
            predict=lambda batch: self._model(self.task.preprocess(batch.x), training=True),
            preprocess=self.task.preprocess,
            base_of=lambda: self._values.base,
            given=self._values.given,
            add=self._values.add,
        )

    def _compile(self) -> None:
        self._find_obstacle()
        if not self.has_own_steps:
            compile_model(self.task, self._model)

    def _find_obstacle(self) -> None:
        """Call this before the model is compiled again, because the user's choice is lost then."""
        #: Why XLA must not compile the steps on a GPU, or "".
        self._obstacle = "" if self._gpu is None else xla_obstacle(self._model)

    @property
    def has_own_steps(self) -> bool:
        """Whether the model has its own ``train_step`` or ``test_step``, which this trainer does
        not call.
        """
        return overrides_method(self._model, "train_step") or overrides_method(
            self._model, "test_step"
        )

    def compile_ahead(self) -> None:
        """Compile the training now, instead of in the first turn. Does nothing if the compiled code
        depends on what ``Algorithm.before`` returns in a turn.
        """
        if type(self) is TensorFlowTrainer and type(self._algorithm).before is Algorithm.before:
            # If a step makes the optimizer's variables, TensorFlow traces the step twice.
            _ = self._local_optimizer
            _ = self._training  # the first use of this property traces the training

    def train(
        self, base: Tensors, job: Job, stop: Callable[[], bool] | None = None
    ) -> TrainingResult:
        """As ``LocalTrainer.train``. Another thread calls ``stop``.

        Raises: ValueError if ``base`` does not fit the model, or the client is unknown or has no
        examples; UserError if the optimizer does not exist; TrainingStopped after the batch
        during which ``stop`` returned True.
        """
        if stop is None:
            return self._turn(base, job)
        stopped = self._stopped
        stopped.assign(False)
        with poll_for_stop(stop, lambda: stopped.assign(True)) as struck:
            try:
                trained = self._turn(base, job)
            except Exception:
                if not struck.is_set():
                    raise
        if struck.is_set():
            raise TrainingStopped
        return trained

    def _turn(self, base: Tensors, job: Job) -> TrainingResult:
        def train(whole: Tensors, given: Given, purpose: Purpose) -> TrainingResult:
            self._set_algorithm_arrays(given, base)
            self._local_optimizer.begin(job, purpose)
            self._values.take_sums()  # those of a stopped training
            trained = self._train(whole, job, purpose)
            trained.sums = self._values.take_sums()
            trained.state = self._local_optimizer.kept(purpose)
            return trained

        examples = len(self.task.client_indices(job.client))
        return self._train_turn(base, job, examples, train, self._gradient_at)

    def _set_algorithm_arrays(self, given: Given, base: Tensors) -> None:
        """Set the algorithm's arrays. Arrays of the global model are copied to a GPU only once."""
        if given and self._gpu is not None and self._travel is None:
            self._checked(base)
            given = {name: [*map(_bases.instead_of, arrays)] for name, arrays in given.items()}
        self._values.give(given)

    def _train(self, whole: Tensors, job: Job, purpose: Purpose) -> TrainingResult:
        """Run one local training of the whole model. ``purpose`` selects its random numbers."""
        weights = self._checked(whole)
        indices = self._indices_of(job.client)
        seeds = self._seeds(job, purpose)
        function, execution = self._training
        counts = self._counts(len(indices), job)
        with self._counter.shown(), execution.loop():
            inputs = [tf.constant(indices, tf.int32), self._on_host(seeds), tf.constant(counts)]
            # A usual call compares all inputs with the signature, which takes a sixth of a small
            # client's time. ``_checked`` has already compared the weights.
            values, metrics = call_unchecked(function, [*weights, *inputs])
        found = floats(metrics)
        self._check_inputs("dataset", indices, found)
        rows = self._row_maker([job], purpose)
        row = self._as_row(rows, values, weights, whole, job) if rows else {}
        return TrainingResult(self._named(values, row), len(indices), found)

    def _as_row(
        self, rows: RowMaker, trained: list[Any], base: list[Any], whole: Tensors, job: Job
    ) -> Tensors:
        """As ``RowMaker.arrays``. trained, base: the tensors of the whole model."""
        is_delta = job.row == "delta"
        if is_delta not in self._row_functions:
            self._row_functions[is_delta] = row_function(rows.layout.places, is_delta)
        by_name = (dict(zip(self._spec, one, strict=False)) for one in (trained, base))
        values, measures = self._row_functions[is_delta](
            *([one[name] for name in rows.names] for one in by_name)
        )
        return rows.arrays(values, measures.numpy(), whole, job)

    def _on_host(self, array: Array) -> Any:
        """Returns a tensor that the host can read without waiting for a GPU."""
        if self._gpu is None:
            return tf.constant(array)
        with tf.device(HOST):
            return tf.constant(array)

    def _seeds(self, job: Job, purpose: Purpose) -> NDArray[np.int64]:
        """Returns the seed for the order of examples, and one for each generator of the model."""
        return job.streams(self.plan.seed).seeds(purpose, 1 + len(self._generators))

    def _measure(self, weights: Any, part: str, indices: NDArray[np.int32]) -> dict[str, float]:
        if part not in self._measuring:
            self._measuring[part] = self._evaluation(part)
        function, execution = self._measuring[part]
        with self._counter.shown(), execution.loop():
            return floats(function(weights, tf.constant(indices)))

    def _predictor(self, weights: Any) -> Callable[[Nested], Predicted]:
        self._assign(weights)

        def predict(x: Nested) -> Predicted:
            with BUILDING:  # a batch of another size is traced anew
                found: Predicted = self._predict(map_structure(tf.constant, x))
            return found

        return predict

    @cached_property
    def _predict(self) -> Any:
        def predict(x: Nested) -> Predicted:
            return outputs_of(self.task, self._model, x)

        return graph_function(predict, reduce_retracing=self._whole is None)

    def _named(self, values: list[Any], row: Tensors | None = None) -> Tensors:
        """Returns the weights under the names that they have in messages. Those in ``row`` are not
        copied to the host.
        """
        row = row or {}
        tables = [] if self._tables is None else [self._tables]
        pairs = zip(self._spec, [*values, *tables], strict=True)
        return {name: row[name] if name in row else np.asarray(value) for name, value in pairs}

    def _checked(self, tensors: Tensors) -> list[Any]:
        known = _bases.find([tensors[name] for name in self._spec if name in tensors])
        if known is not None:
            return known
        super()._checked(tensors)
        arrays = [tensors[name] for name in self._spec]
        if self._tables is not None and not np.array_equal(arrays.pop(), self._tables):
            raise UserError(
                "a look-up layer (StringLookup, TextVectorization, Discretization, …) has other "
                "entries here than in the global model, because adapt() was called with other "
                "data. Give the layer the same vocabulary or bins in every process."
            )
        return _bases.make(arrays)

    @cached_property
    def _training(self) -> tuple[Any, AnyExecution]:
        with BUILDING:
            if (other := self._twin) is not None:
                function, execution = other._training
                variables = other._external_variables, self._external_variables
                return with_other_variables(function, *variables), execution
            examples = self._measured_examples("dataset", trains=True)

            def step(batch: Any, measured: bool, stage: Stage) -> Any:
                return self._step(self._batch(examples, batch), measured, stage)

            def execution_of(measured: bool, stage: Stage) -> AnyExecution:
                of_stage = partial(step, measured=measured, stage=stage)
                return self._execution(of_stage, examples, self.plan.training.batch_size)

            last = execution_of(True, self._stages[-1])
            # If the model is small, only the last epoch computes metrics, because metrics take up
            # to a third of the time of such a model's step.
            early = [
                last if last.is_large and stage is self._stages[-1] else execution_of(False, stage)
                for stage in self._stages
                if self._work_varies or stage.epochs > (stage is self._stages[-1])
            ]
            seeds = tf.TensorSpec([1 + len(self._generators), 2], tf.int64)
            counts = tf.TensorSpec([2], tf.int32)
            traced = self._traced(self._train_graph(early, last), last, seeds, counts)
            if self.plan.training.algorithm in (None, *ALGORITHMS):  # others may have variables
                # ``cached_property`` stores it only after the lock, when a twin may have asked.
                self._training = traced
                _compiled.add(self)
            return traced

    @property
    def _work_varies(self) -> bool:
        """Whether a training may have more epochs than the plan, or end within an epoch."""
        return bool(self.plan.training.steps or self.plan.extras)

    def _execution(
        self, step: Callable[[Any], Any], examples: TensorFlowBatches, batch_size: int
    ) -> AnyExecution:
        """Returns what runs this step on the trainer's device."""
        if self._gpu is None:
            return Execution(step)
        return GpuExecution(step, examples, batch_size, self._obstacle)

    @property
    def _twin(self) -> TensorFlowTrainer | None:
        """Another trainer, whose compiled training this trainer can reuse."""
        for other in _compiled:
            same = other.task is self.task and other._spec == self._spec and other._gpu == self._gpu
            if same and other._whole == self._whole and other.plan == self.plan:
                return other
        return None

    @property
    def _external_variables(self) -> list[Any]:
        """The variables that have a meaning outside the compiled training."""
        of_loop = [self._counter.variable, self._stopped]
        of_model = [*self._weights, *self._generators]
        return [*of_model, *self._local_optimizer.variables, *self._values.variables, *of_loop]

    @cached_property
    def _local_optimizer(self) -> LocalOptimizer:
        def changed(gradients: Sequence[Any]) -> Sequence[Any]:
            with algorithms_code(self._algorithm):
                return self._algorithm.gradients(gradients, self._context)

        is_half = self._model.dtype_policy.name == "mixed_float16"
        kind = LossScaled if is_half else LocalOptimizer
        with BUILDING:
            return kind(self.plan.training, self._parameters, changed)

    def _batch(self, examples: TensorFlowBatches, selection: Any) -> Batch:
        """Returns the selected examples. If the model has a fixed batch size, the graph knows it,
        because the loop of a stateful layer must keep the shape of its state.
        """
        parts = examples.take(selection)
        if self._whole is not None:
            parts = tf.nest.map_structure(partial(_with_size, self._whole), parts)
        return Batch(*parts)

    def _step(self, batch: Batch, measured: bool, stage: Stage) -> Any:
        """Apply one step of the optimizer. Returns the algorithm's loss of the batch."""
        values = [v.value for v in stage.trained(self._parameters)]
        optimizer = self._local_optimizer
        context = replace(self._context, loss_of=partial(self._loss_of, measured=measured))

        def differentiate(part: Batch) -> tuple[Any, list[Any]]:
            with tf.GradientTape(watch_accessed_variables=False) as tape:
                tape.watch(values)
                loss, has_task_loss = algorithms_loss(self._algorithm, self._model, part, context)
                target = optimizer.scaled(loss)
            # With a fixed batch size, a layer may have a state, which a further call would change.
            if measured and not has_task_loss and self._whole is None:
                self._loss(part, training=False)
            return loss, gradients_of(tape, target, values)

        loss, gradients = self._batch_gradients(batch, differentiate)
        with stage.untrained_have_no_gradient():
            optimizer.apply(stage.spread(gradients, len(self._parameters)))
        return loss

    def _batch_gradients(
        self, batch: Batch, differentiate: Callable[[Batch], tuple[Any, list[Any]]]
    ) -> tuple[Any, list[Any]]:
        """Returns the loss and the gradients of a batch, from its micro batches if it has any."""
        if self._micro is None:
            return differentiate(batch)

        def with_divisor(part: Batch) -> tuple[Any, list[Any], Any]:
            self._divisor = None
            loss, gradients = differentiate(part)
            return loss, gradients, self._divisor

        return accumulate_gradients(with_divisor, batch, self._micro)

    def _train_graph(self, early: list[AnyExecution], last: AnyExecution) -> Callable[..., Any]:
        stages = self._stages
        optimizer = self._local_optimizer
        size = self.plan.training.batch_size
        loop = Epochs(size, self._counter, self._whole is not None, self._stopped)

        def train(weights: list[Any], indices: Any, seeds: Any, counts: Any) -> Any:
            epochs = counts[0]
            examples = counts[1] if self._work_varies else None
            self._assign(weights, seeds[1:])
            optimizer.reset()
            self._values.begin()
            number = tf.constant(0)
            until = 0
            for i, stage in enumerate(stages):
                held = stage.held(self._weights)
                is_last = stage is stages[-1]
                until = epochs - 1 if is_last else until + stage.epochs
                if i < len(early):
                    number = loop.until(until, early[i], indices, seeds[0], number)
                if is_last:
                    self._model.reset_metrics()
                    loss = loop.shuffled(last, indices, seeds[0], number, examples)
                for variable, value in held:
                    variable.assign(value)
            optimizer.finish()
            return [tf.identity(v.value) for v in self._weights], self._results(loss)

        return train

    def _evaluation(self, part: str) -> tuple[Any, AnyExecution]:
        with BUILDING:
            examples = self._measured_examples(part, trains=False)

            def step(batch: Any) -> Any:
                x, y, _ = self._batch(examples, batch)  # weights are only for training
                return self._loss(Batch(x, y), training=False)

            loop = Epochs(self._whole or EVALUATION_BATCH, self._counter, self._whole is not None)
            execution = self._execution(step, examples, loop.batch_size)

            def evaluate(weights: list[Any], indices: Any) -> Any:
                self._assign(weights)
                self._model.reset_metrics()
                return self._results(loop.mean(execution, indices))

            return self._traced(evaluate, execution)

    def _traced(
        self, graph: Callable[..., Any], execution: AnyExecution, *inputs: Any
    ) -> tuple[Any, AnyExecution]:
        weights = [tf.TensorSpec(v.shape, v.dtype) for v in self._weights]
        indices = tf.TensorSpec([None], tf.int32)
        with execution.loop():
            function = tf.function(graph, autograph=False)
            return function.get_concrete_function(weights, indices, *inputs), execution

    def _examples(self, part: str, trains: bool) -> TensorFlowBatches:
        """Returns the task's examples as tensors. The tensors are created once for all trainers of
        the process. trains: False if they are only evaluated.
        """
        with BUILDING:
            made = _tensors.setdefault(self.task, {})
            key = part, self._gpu, trains
            if key not in made:
                known = made.get((part, self._gpu, not trains))
                made[key] = batches_for(self._gpu, self.task, part, trains, known)
            return made[key]

    def _measured_examples(self, part: str, trains: bool) -> TensorFlowBatches:
        """Returns the same as ``_examples``. The first call adds one batch to the metrics. With
        this batch, the metrics create their variables, which must happen outside a graph.
        """
        examples = self._examples(part, trains)
        if self._has_metrics:
            return examples
        x, y = examples.first(self._whole or 1)
        self._model.compute_metrics(x, targets_or_none(y), self._model(self.task.preprocess(x)))
        if self._gpu is not None:
            keep_accuracy_on_gpu(self._model)
        self._has_metrics = True
        return examples

    def _assign(self, weights: list[Any], seeds: Any = None) -> None:
        """Set the model to these weights and seeds, and reset the states of its layers."""
        for variable, value in zip(self._weights, weights, strict=True):
            variable.assign(value)
        reset_recurrent_states(self._model)
        seeds = self._first_seeds if seeds is None else seeds
        for i, generator in enumerate(self._generators):
            generator.assign(tf.cast(seeds[i], generator.dtype))

    def _loss(self, batch: Batch, training: bool) -> Any:
        """Returns the task's loss of a batch, and adds the batch to the metrics."""
        predicted = self._model(self.task.preprocess(batch.x), training=training)
        return self._loss_of(batch, predicted, training, measured=True)

    def _loss_of(
        self, batch: Batch, predicted: Any, training: bool = True, measured: bool = False
    ) -> Any:
        """Returns the task's loss of the predictions, including regularisation."""
        x, y, weight = batch
        y = targets_or_none(y)
        of_steps = broadcast_weights(weight, predicted)
        loss = self._model.compute_loss(x, y, predicted, of_steps, training=training)
        if self._micro and training:
            self._divisor = divisor_of(self._model, y, predicted, of_steps)
        if measured:
            self._model.compute_metrics(x, y, predicted)
        return loss

    def _gradient_at(self, whole: Tensors, job: Job) -> list[Array]:
        """Returns the gradient of the mean loss over a client's examples, at these weights.

        Layers such as dropout and batch normalisation behave as in training.
        """
        indices = self._indices_of(job.client)
        indices = indices[: len(indices) - len(indices) % (self._whole or 1)]
        seeds = job.streams(self.plan.seed).seeds("gradient", len(self._generators))
        function, execution = self._full_gradient
        with self._counter.shown(), execution.loop():
            sums = function(self._checked(whole), tf.constant(indices), seeds)
        return [s.numpy() for s in sums]

    @cached_property
    def _full_gradient(self) -> tuple[Any, AnyExecution]:
        with BUILDING:
            examples = self._measured_examples("dataset", trains=True)
            values = [v.value for v in self._parameters]
            sums = [tf.Variable(tf.zeros(v.shape, v.dtype), trainable=False) for v in values]

            def differentiate(part: Batch) -> tuple[Any, list[Any]]:
                with tf.GradientTape(watch_accessed_variables=False) as tape:
                    tape.watch(values)
                    loss = self._loss(part, training=True)
                return loss, tape.gradient(loss, values)

            def step(batch: Any) -> Any:
                loss, gradients = self._batch_gradients(self._batch(examples, batch), differentiate)
                for total, found in zip(sums, gradients, strict=True):
                    if found is not None:
                        size = tf.cast(size_of(batch), total.dtype)
                        total.assign_add(tf.convert_to_tensor(found) * size)
                return loss

            execution = self._execution(step, examples, self.plan.training.batch_size)

            def gradient(weights: list[Any], indices: Any, seeds: Any) -> Any:
                self._assign(weights, seeds)
                for total in sums:
                    total.assign(tf.zeros_like(total))
                Epochs(self.plan.training.batch_size, self._counter).mean(execution, indices)
                return [total / tf.cast(tf.size(indices), total.dtype) for total in sums]

            seeds = tf.TensorSpec([len(self._generators), 2], tf.int64)
            return self._traced(gradient, execution, seeds)

    def _results(self, loss: Any) -> dict[str, Any]:
        return {**self._model.get_metrics_result(), "loss": loss}


def _with_size(size: int, tensor: Any) -> Any:
    """Returns the tensor, with this known number of examples."""
    return tf.ensure_shape(tensor, [size, *tensor.shape[1:]])


def _flag() -> tf.Variable:
    """Returns a variable that is false. The host has it, because the host runs the loops."""
    with tf.device(HOST):
        return tf.Variable(False, trainable=False)
