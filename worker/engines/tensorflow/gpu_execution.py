"""Runs the steps of a loop on a GPU.

The host counts the steps and never waits for their results. XLA compiles the step for a full batch
into a few kernels, as in Keras's ``fit``. It would need seconds to compile the step again for each
other size, and clients have many sizes. So a shorter last batch runs without XLA.
"""

import logging
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

import keras
import tensorflow as tf

from fluffle.base.errors import printable
from fluffle.base.logs import WarnOnce
from fluffle.worker.engines.tensorflow.batches import TensorFlowBatches, size_of
from fluffle.worker.engines.tensorflow.gpu import gpu_in_use
from fluffle.worker.engines.tensorflow.internals import dtype_behind
from fluffle.worker.engines.tensorflow.xla_check import xla_failure
from fluffle.worker.keras_internals import layers_of
from fluffle.worker.type_aliases import Graph, Nested, Tensor

_log = logging.getLogger(__name__)
_say_once = WarnOnce(_log, logging.INFO)

#: The operations that read a variable and do not change it.
_READING = ("ReadVariableOp", "ResourceGather", "VariableShape")


class GpuStep:
    """A step in two forms, ``full`` and ``plain``. Both take a batch and a sum of losses, and
    return this sum with the losses of the batch's examples added.
    """

    def __init__(self, step: Callable[[Nested], Tensor], spec: Nested) -> None:
        """step: returns the mean loss of a batch. spec: describes a batch of any size."""

        def adding(batch: Nested, total: Tensor) -> Tensor:
            return total + tf.cast(step(batch), tf.float32) * tf.cast(size_of(batch), tf.float32)

        function = tf.function(adding, autograph=False)
        self.plain: Graph = function.get_concrete_function(spec, tf.TensorSpec([], tf.float32))
        self.full: Graph = self.plain

    def compile(self, batch: Nested, obstacle: str) -> None:
        """Let XLA compile ``full`` for the size of this batch. If XLA cannot, log the reason.

        obstacle: a reason not to try, or "".
        """
        if not obstacle and gpu_in_use() is not None and (failure := xla_failure(tf.__version__)):
            obstacle = f"XLA fails on this machine ({printable(failure, 200)})"
        if obstacle:
            _log_xla_fallback(obstacle)
            return
        compiled = tf.function(lambda *inputs: self.plain(*inputs), jit_compile=True)
        changed = _changed_by(self.plain)
        before = [tf.raw_ops.ReadVariableOp(resource=v, dtype=dtype) for v, dtype in changed]
        try:  # only a real step shows all problems, such as a missing part of CUDA
            spec = tf.nest.map_structure(tf.TensorSpec.from_tensor, batch)
            full = compiled.get_concrete_function(spec, tf.TensorSpec([], tf.float32))
            full(batch, tf.constant(0.0)).numpy()
            self.full = full
        except tf.errors.OpError as error:
            _log_xla_fallback(f"XLA cannot compile the step ({_cause(error)})")
        finally:
            for (handle, _), value in zip(changed, before, strict=True):
                tf.raw_ops.AssignVariableOp(resource=handle, value=value)


class GpuExecution:
    """Runs a step for each batch of some examples, as ``Execution`` does on a CPU."""

    #: Another version of the step would have to be compiled, too.
    is_large = True

    def __init__(
        self,
        step: Callable[[Nested], Tensor],
        examples: TensorFlowBatches,
        batch_size: int,
        obstacle: str,
    ) -> None:
        """step: takes a selection of ``examples``. obstacle: as for ``GpuStep.compile``."""
        self._examples = examples
        specs = specs_of(self._first(1))
        self._shapes = tf.nest.map_structure(lambda spec: spec.shape, specs)
        self._step = GpuStep(step, specs)
        if batch_size <= len(examples):
            self._step.compile(self._first(batch_size), obstacle)

    def loop(self) -> AbstractContextManager[None]:
        """As ``Execution.loop``. A GPU needs TensorFlow's default executor."""
        return nullcontext()

    def summed(
        self,
        indices: Tensor,
        total: Tensor,
        batch_size: int,
        goes_on: Callable[[Tensor], Tensor],
        count: Callable[[], None],
    ) -> Tensor:
        """As ``Execution.summed``, but a shorter last batch is not counted."""
        order = self._examples.placed(indices)

        def selected(start: Tensor) -> Nested:
            return self._examples.select(order[start : start + batch_size])

        def body(start: Tensor, batch: Nested, loss: Tensor) -> tuple[Tensor, Nested, Tensor]:
            count()
            # The next batch does not depend on the step, so the host prepares it meanwhile.
            return start + batch_size, selected(start + batch_size), self._step.full(batch, loss)

        start, rest, loss = tf.while_loop(
            lambda start, batch, loss: goes_on(start + batch_size <= total),
            body,
            (0, selected(0), tf.constant(0.0)),
            shape_invariants=(tf.TensorShape([]), self._shapes, tf.TensorShape([])),
            parallel_iterations=1,
        )
        return tf.cond(goes_on(start < total), lambda: self._step.plain(rest, loss), lambda: loss)

    def _first(self, count: int) -> Nested:
        return self._examples.select(self._examples.placed(tf.range(count)))


def xla_obstacle(model: keras.Model) -> str:
    """Returns why Keras's ``fit`` would not compile this model with XLA, or ""."""
    refusing = [layer for layer in layers_of(model) if not layer.supports_jit]
    if refusing:
        return f"the layer {refusing[-1].name} does not support XLA"
    chosen = getattr(model, "jit_compile", False)
    with warnings.catch_warnings(action="ignore"):
        model.jit_compile = True  # Keras sets it to False again if it would not compile
    is_possible = model.jit_compile
    model.jit_compile = chosen
    if not is_possible:
        return "XLA supports neither deterministic operations nor Apple's GPUs"
    if model.compiled and not chosen:
        return "the model is compiled with jit_compile=False"
    return ""


def specs_of(batch: Nested) -> Nested:
    """Returns a description of batches like this one, but of any size."""
    return tf.nest.map_structure(lambda t: tf.TensorSpec([None, *t.shape[1:]], t.dtype), batch)


def _changed_by(function: Graph) -> list[tuple[Tensor, tf.DType]]:
    """Returns the handle and the dtype of each variable that this function may change."""
    changed = []
    for outer, inner in function.graph.captures:
        dtype = dtype_behind(outer)
        if dtype is not None and any(user.type not in _READING for user in inner.consumers()):
            changed.append((outer, tf.as_dtype(dtype)))
    return changed


def _cause(error: tf.errors.OpError) -> str:
    """Returns the line of TensorFlow's long message that names the problem."""
    lines = [line.strip() for line in error.message.splitlines() if line.strip()]
    unsupported = [line.rpartition(": ")[2] for line in lines if "unsupported op" in line]
    causes = unsupported or lines or [type(error).__name__]
    return printable(causes[0], 300)


def _log_xla_fallback(reason: str) -> None:
    _say_once(f"Steps run on the GPU without XLA, which may be slower, because {reason}.")
