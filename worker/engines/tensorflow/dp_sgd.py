"""DP-SGD on TensorFlow. Its functions are traced once, for any number of rows."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from fluffle.base.logs import silence_logger
from fluffle.schemas import Plan, Tensors
from fluffle.schemas.tensors import Array
from fluffle.worker.checks.labels import check_last_layer, keras_function_name
from fluffle.worker.data.reading_context import is_at_site
from fluffle.worker.engines.tensorflow.convolution_gradient import FROM_PATCHES
from fluffle.worker.engines.tensorflow.gpu import Gpu
from fluffle.worker.engines.tensorflow.gradients import gradients_of
from fluffle.worker.engines.tensorflow.internals import call_unchecked
from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer
from fluffle.worker.keras_internals import layers_of
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.training.algorithms.base import Batch
from fluffle.worker.training.dp_sgd.checks import changed_weight, one_class, unsupported
from fluffle.worker.training.dp_sgd.trainer import (
    BLANK,
    MADE_UP,
    NORM_MARGIN,
    DpSgdTrainer,
    made_up,
)
from fluffle.worker.training.interface import Job, TrainingResult
from fluffle.worker.training.keras.building import BUILDING
from fluffle.worker.training.keras.local_state import recurrent_states
from fluffle.worker.training.seeds import Purpose
from fluffle.worker.type_aliases import Nested, Tensor

_INDICES = tf.TensorSpec([None], tf.int32)
_OF_STACK = re.compile(r"$|\s|Graph execution error|Detected at node")


class TensorFlowDpSgdTrainer(DpSgdTrainer, TensorFlowTrainer):
    """Trains a Keras model with DP-SGD."""

    def __init__(self, plan: Plan, gpu: Gpu | None = None) -> None:
        super().__init__(plan, gpu)
        self._is_on_gpu = self._gpu is not None
        self._micro = None  # the loss of a single row needs no divisor
        self._vectorises = False

    def _compile(self) -> None:
        if self.has_own_steps:
            raise unsupported("a model's own train_step or test_step", "Use compute_loss instead")
        super()._compile()
        _check_model(self._model)
        for layer in layers_of(self._model):
            # cuDNN takes only sequences that are padded at their end, and in a graph, Keras
            # cannot fall back to its own loop.
            if getattr(layer, "use_cudnn", None) == "auto":
                layer.use_cudnn = False

    def prepare_steps(self) -> None:
        if self._blank_works is not None:
            return
        with BUILDING:
            _ = self._differentiate, self._sum_by_owner, self._clip, self._optimise
        self._of_layers = np.random.default_rng(self.plan.seed)
        self._try_gradients()

    def _train(self, whole: Tensors, job: Job, purpose: Purpose) -> TrainingResult:
        self.prepare_steps()
        self._assign(self._checked(whole))
        self._local_optimizer.reset()
        self._values.begin()
        self._of_layers = job.streams(self.plan.seed).generator(purpose)
        count = self._run_steps(job, self._stopped.numpy)
        self._local_optimizer.finish()
        return TrainingResult(self._named([v.numpy() for v in self._weights]), count, {})

    def _gradients(self, rows: Indices, owners: Indices) -> list[Tensor]:
        seeds = self._of_layers.integers(2**31, size=(len(rows), len(self._generators), 2))
        if self._vectorises and len(rows) == 1:
            # A squeeze, as in Keras's Add, would remove the axis of a single row. So it gets a
            # copy, whose negative owner the sum leaves out.
            rows, seeds, owners = rows.repeat(2), seeds.repeat(2, 0), np.array([-1, 0], np.int32)
        found = _call(self._differentiate, tf.constant(rows, tf.int32), self._on_host(seeds))
        if owners[-1] + 1 == len(rows):
            return found
        return _call(self._sum_by_owner, *found, tf.constant(owners))

    def _add_clipped(
        self, sums: list[Tensor], gradients: list[Tensor], least: Array
    ) -> tuple[list[Tensor], Tensor]:
        *sums, norms = _call(self._clip, *sums, *gradients, tf.constant(least))
        return sums, norms

    def _concatenated(self, vectors: list[Tensor]) -> Array:
        return np.asarray(tf.concat(vectors, 0))

    def _on_device(self, vector: Array) -> list[Tensor]:
        return list(tf.split(vector, self._sizes))

    def _use_rate(self, rate: float, version: int) -> None:
        self._local_optimizer.use_rate(rate, version)

    def _descend(self, sums: list[Tensor], factor: float) -> None:
        call_unchecked(self._optimise, [*sums, tf.constant(factor, tf.float32)])

    @contextmanager
    def _other_weights(self, values: list[Tensor]) -> Iterator[None]:
        def assign(tensors: list[Tensor]) -> None:
            for weight, one in zip(self._parameters, tensors, strict=True):
                weight.assign(tf.cast(tf.reshape(one, weight.shape), weight.dtype))

        before = [weight.numpy() for weight in self._parameters]
        assign(values)
        try:
            yield
        finally:
            assign(before)

    def _check_outputs(self) -> None:
        check_last_layer(self._model)
        takes_classes = keras_function_name(self._model.loss).endswith("categorical_crossentropy")
        shape = getattr(self._model, "output_shape", None)
        is_one = isinstance(shape, tuple) and shape[-1] == 1
        if takes_classes and is_one and type(self._model).compute_loss is keras.Model.compute_loss:
            raise one_class('"binary_crossentropy"')

    def _converts_targets(self) -> bool:
        return type(self._model).compute_loss is keras.Model.compute_loss  # Keras's losses cast

    def _trial_loss(self, rows: Indices) -> float:
        if rows[0] > BLANK:
            return float(self._loss_of_rows(self._take(tf.constant(rows)), training=False))
        with suppress(Exception):  # a model need not take made-up values
            parts = tf.nest.map_structure(
                lambda one: tf.cast(made_up(rows, one.shape[1:]), one.dtype),
                self._take(tf.constant([0])),
            )
            return float(self._loss_of_rows(parts, training=False))
        return np.nan

    def _take(self, rows: Tensor) -> Nested:
        examples = self._examples("dataset", trains=True)
        return examples.take(examples.select(examples.placed(rows)))

    def _loss_of_rows(self, parts: Nested, training: bool) -> Tensor:
        batch = Batch(*parts)
        predicted = self._model(self.task.preprocess(batch.x), training=training)
        return self._loss_of(batch, predicted)

    def _row_gradients(self, inputs: tuple[Nested, Tensor], patches: bool = False) -> list[Tensor]:
        row, seeds = inputs
        values = [v.value for v in self._parameters]
        states = [(v, tf.cast(seeds[i], v.dtype)) for i, v in enumerate(self._generators)]
        batch = tf.nest.map_structure(partial(tf.expand_dims, axis=0), row)
        overrides = seeds.graph.gradient_override_map(FROM_PATCHES if patches else {})
        with overrides, tf.GradientTape(watch_accessed_variables=False) as tape:
            tape.watch(values)
            states += [(v, v.value) for v in self._weights]  # regularisers read only the scope
            # In this scope, no variable of Keras can carry anything from one row to the next.
            with keras.StatelessScope(states, collect_losses=True) as scope:
                before = [*map(scope.get_current_value, self._weights)]
                loss = self._loss_of_rows(batch, training=True)
        for weight, value in zip(self._weights, before, strict=True):
            if scope.get_current_value(weight) is not value:
                raise changed_weight(weight.path)
        gradients = tf.gradients(loss, values) if patches else gradients_of(tape, loss, values)
        vectors = [
            tf.zeros([size]) if found is None else tf.cast(tf.reshape(found, [size]), tf.float32)
            for found, size in zip(gradients, self._sizes, strict=True)
        ]
        with tf.control_dependencies(_index_checks(seeds.graph)):
            return [*map(tf.identity, vectors)]

    @cached_property
    def _differentiate(self) -> Any:
        def traced_with(map_rows: Callable[..., Any], patches: bool = False) -> Any:
            def differentiate(rows: Tensor, seeds: Tensor) -> Any:
                taken = self._take(tf.maximum(rows, 0))
                parts = tf.cond(
                    rows[0] <= BLANK,
                    lambda: tf.nest.map_structure(partial(_made_up_like, rows), taken),
                    lambda: taken,
                )
                return map_rows(partial(of_row, patches=patches), (parts, seeds))

            return _traced(differentiate, _INDICES, tf.TensorSpec([None, *seeds.shape], tf.int64))

        seeds = tf.TensorSpec([len(self._generators), 2], tf.int64)
        first = self._take(tf.constant([0]))
        row = tf.nest.map_structure(lambda one: tf.TensorSpec(one.shape[1:], one.dtype), first)
        of_row = tf.function(self._row_gradients, autograph=False)
        operations = of_row.get_concrete_function((row, seeds)).graph.get_operations()
        # Vectorised loops, and texts with different numbers of words, may fail only when they run.
        has_loop = any("While" in operation.type for operation in operations)
        has_text = any(one.dtype == tf.string for one in tf.nest.flatten(row))
        convolves = any(operation.type == "Conv2DBackpropFilter" for operation in operations)
        if self._rows_at_once > 1 and not (has_loop or has_text):
            with suppress(Exception), silence_logger(tf.get_logger()):
                vectorised = traced_with(tf.vectorized_map, patches=convolves)
                self._vectorises = True
                return vectorised
        specs = self._specs()
        return traced_with(partial(tf.map_fn, fn_output_signature=specs, parallel_iterations=1))

    @cached_property
    def _sum_by_owner(self) -> Any:
        def add(gradients: list[Tensor], owners: Tensor) -> list[Tensor]:
            return [tf.math.unsorted_segment_sum(g, owners, owners[-1] + 1) for g in gradients]

        return _traced(add, self._specs(None), _INDICES)

    @cached_property
    def _clip(self) -> Any:
        def clip(sums: list[Tensor], gradients: list[Tensor], least: Tensor) -> list[Tensor]:
            squares = [tf.matmul(g[:, None], g[:, None], transpose_b=True) for g in gradients]
            norms = tf.sqrt(tf.reduce_sum(tf.concat(squares, 1), [1, 2]))
            factors = 1 / tf.maximum(least, norms + NORM_MARGIN)
            is_finite = tf.math.is_finite(norms)
            factors = tf.where(is_finite, factors, 0.0)[None]
            finite = tf.cond(  # 0 * NaN would be NaN
                tf.reduce_all(is_finite),
                lambda: gradients,
                lambda: [tf.where(is_finite[:, None], g, 0.0) for g in gradients],
            )
            added = [total + (factors @ g)[0] for total, g in zip(sums, finite, strict=True)]
            return [*added, norms]

        return _traced(clip, self._specs(), self._specs(None), tf.TensorSpec([None]))

    @cached_property
    def _optimise(self) -> Any:
        optimizer = self._local_optimizer

        def optimise(sums: list[Tensor], factor: Tensor) -> None:
            pairs = zip(sums, self._parameters, strict=True)
            optimizer.apply([tf.cast(tf.reshape(s * factor, v.shape), v.dtype) for s, v in pairs])

        return _traced(optimise, self._specs(), tf.TensorSpec([]))

    def _specs(self, *leading: None) -> list[tf.TensorSpec]:
        return [tf.TensorSpec([*leading, size]) for size in self._sizes]


def _traced(function: Callable[..., Any], *specs: Any) -> Any:
    return tf.function(function, autograph=False).get_concrete_function(*specs)


def _call(function: Any, *tensors: Tensor) -> list[Tensor]:
    try:
        return list(call_unchecked(function, [*tensors]))
    except tf.errors.OpError as error:  # its text names the cause only after a long stack
        lines = [line for line in error.message.splitlines() if not _OF_STACK.match(line)]
        raise type(error)(error.node_def, error.op, " ".join(lines)) from None


def _index_checks(graph: tf.Graph) -> list[tf.Operation]:
    """Unlike the CPU, a GPU takes a token that is too large for its embedding. ``vectorized_map``
    would then add the token's gradient to that of a later row, which is another patient's.
    """
    sums = [one.inputs for one in graph.get_operations() if one.type == "UnsortedSegmentSum"]
    return [
        tf.Assert(tf.reduce_all(places < tf.cast(count, places.dtype)), ["an index is too large"])
        for _, places, count in sums
    ]


def _made_up_like(rows: Tensor, part: Tensor) -> Tensor:
    """Does what ``made_up`` does, for rows and shapes that only the running graph knows."""
    if part.dtype == tf.string:
        return tf.zeros_like(part)
    bits = tf.gather(made_up(MADE_UP, [3]).astype(np.float32), BLANK - rows)
    values = tf.gather(bits, tf.range(tf.size(part[0])) % 3, axis=1)
    return tf.ensure_shape(tf.cast(tf.reshape(values, tf.shape(part)), part.dtype), part.shape)


def _check_model(model: keras.Model) -> None:
    if fixed_batch_size(model) or recurrent_states(model):
        raise unsupported("a fixed batch size or stateful layers", "Remove them from the model")
    if any(layer.dtype_policy.name == "mixed_float16" for layer in layers_of(model)):
        raise unsupported("the loss scaling of mixed_float16", "Use mixed_bfloat16")
    for loss in keras.tree.flatten(model.loss):
        if getattr(loss, "reduction", None) == "mean_with_sample_weight":
            raise unsupported("a loss that divides by its batch's weights", "Remove its reduction")
    for layer in layers_of(model):
        if isinstance(layer, keras.layers.BatchNormalization) and layer.trainable:
            raise unsupported(
                f"batch normalisation (the layer named {layer.name!r}), which mixes patients",
                "Set its trainable = False, or use LayerNormalization, or GroupNormalization with "
                "fewer groups than channels",
            )
        adapts = isinstance(layer, keras.layers.Normalization) and layer.input_mean is None
        if adapts and is_at_site():
            raise unsupported(
                f"the layer {layer.name}, whose weights may be the site's exact statistics",
                "Give it mean= and variance=",
            )
