"""Chooses the TensorFlow executor for a loop and its steps on a CPU. Each training uses one core.

The default executor moves kernels between threads, which costs small models a third of their time.
The single-threaded executor runs the kernels one by one in the calling thread. But only functions
on the default executor get oneDNN's kernels (``engines/onednn.py``), with which convolutions and
transformers are twice as fast. For these models, each step is therefore a separate single-threaded
function, and a loop on the default executor calls this function. All other models run
single-threaded as a whole.

The single-threaded executor hangs or crashes on some graphs that call functions (``tf.function``
within a layer, ``tf.while_loop``). Graphs with such function calls use the default executor. If
TensorFlow compiles parts of every graph, it adds such calls to all graphs, so all graphs use the
default executor.
"""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import tensorflow as tf

from fluffle.worker.engines.tensorflow.internals import NOT_INLINED

_DEFAULT = ""
_SINGLE = "SINGLE_THREADED_EXECUTOR"
#: The largest number of operations in a small graph. Tracing a larger graph again takes longer than
#: computing metrics in each epoch.
_SMALL = 500
#: The matrix products of attention, and of dense layers on sequences.
_OF_SEQUENCES = ("BatchMatMulV2", "Einsum")


class Execution:
    """Decides how TensorFlow should execute a training loop, so that it is fast. ``step`` is the
    function in the loop. The argument of ``step`` has the indices of a batch (int32), and the
    result is the loss.
    """

    def __init__(self, step: Callable[[Any], Any]) -> None:
        function = tf.function(step, autograph=False, experimental_attributes=NOT_INLINED)
        traced = function.get_concrete_function(tf.TensorSpec([None], tf.int32))
        operations = traced.graph.get_operations()
        single = not (any(map(_calls, operations)) or _compiles())
        #: Whether tracing another version of the step would take long.
        self.is_large = len(operations) > _SMALL
        kinds = {operation.type for operation in operations}
        convolves = any("Conv" in kind for kind in kinds)
        transforms = self.is_large and not kinds.isdisjoint(_OF_SEQUENCES)
        self._loop = _SINGLE if single and not (convolves or transforms) else _DEFAULT
        self._body = _SINGLE if single else _DEFAULT
        self._step = partial(_inlined, traced) if self._loop else traced

    def loop(self) -> AbstractContextManager[None]:
        """Use this context when the loop is compiled, and whenever it runs."""
        return tf.experimental.function_executor_type(self._loop)  # type: ignore[no-any-return]

    def summed(
        self,
        indices: Any,
        total: Any,
        batch_size: int,
        goes_on: Callable[[Any], Any],
        count: Callable[[], None],
    ) -> Any:
        """Run a step for each batch of the first ``total`` indices. Returns the sum of the losses
        of these examples.

        goes_on: takes whether examples are left, and returns whether to run the next step.
        count: counts a step.
        """

        def body(start: Any, loss: Any) -> tuple[Any, Any]:
            count()
            end = tf.minimum(start + batch_size, total)
            step = tf.cast(self.step(indices[start:end]), tf.float32)
            return end, loss + step * tf.cast(end - start, tf.float32)

        _, loss = tf.while_loop(
            lambda start, loss: goes_on(start < total),
            body,
            (0, tf.constant(0.0)),
            parallel_iterations=1,
        )
        return loss

    def step(self, batch: Any) -> Any:
        """Train on this batch, inside the loop. Returns the loss of the batch."""
        with tf.experimental.function_executor_type(self._body):
            return self._step(batch)


def _inlined(traced: Any, batch: Any) -> Any:
    """Copy a traced function into the current graph. This is faster than tracing it again."""
    inner = traced.graph
    outer = batch.graph
    inputs = {inner.inputs[0].name: batch}
    inputs |= {placeholder.name: outer.capture(tensor) for tensor, placeholder in inner.captures}
    effects = [operation.name for operation in inner.control_outputs]
    loss, *done = tf.graph_util.import_graph_def(
        inner.as_graph_def(), inputs, [inner.outputs[0].name, *effects], name="step"
    )
    with tf.control_dependencies(done):
        return tf.identity(loss)


def _calls(operation: Any) -> bool:
    """Returns whether the operation calls functions. Loops and branches do so, too."""
    return any(attribute.type in ("func", "list(func)") for attribute in operation.op_def.attr)


def _compiles() -> bool:
    """Returns whether the user has made TensorFlow compile graphs, for example with
    ``--tf_xla_auto_jit=2``.

    The environment variable ``TF_XLA_FLAGS`` can contain flags, or name a file with flags. So the
    result is True if this variable has any value.
    """
    return bool(os.environ.get("TF_XLA_FLAGS") or tf.config.optimizer.get_jit())
