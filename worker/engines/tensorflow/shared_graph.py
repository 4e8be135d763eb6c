"""Lets the threads of a process share a compiled training, so that TensorFlow traces it only once.

Tracing takes half a second for a small model, and minutes for a large one. Only one thread can
trace at a time. TensorFlow passes variables to a compiled function as it passes arguments. So the
same function can train several clients at the same time, if each thread has its own variables.
"""

import copy
from collections.abc import Sequence

import tensorflow as tf

from fluffle.worker.engines.tensorflow.internals import dtype_behind
from fluffle.worker.type_aliases import Graph, Tensor, Variable


def with_other_variables(
    function: Graph, ours: Sequence[Variable], others: Sequence[Variable]
) -> Graph:
    """Returns a compiled function that uses the variables ``others`` in place of ``ours``.

    All other variables of the function are copied. Examples and look-up tables are shared.
    """
    known = {id(one.handle): other for one, other in zip(ours, others, strict=True)}
    variables = [
        known[id(one)] if id(one) in known else _copied(one) for one in function.captured_inputs
    ]
    reused = copy.copy(function)
    reused.set_external_captures([getattr(one, "handle", one) for one in variables])
    reused.variables_in_use = variables  # TensorFlow would delete them with their last reference
    return reused


def _copied(captured: Tensor) -> Tensor:
    """Returns a new variable if the tensor is the handle of a variable, otherwise the tensor."""
    dtype = dtype_behind(captured)
    if dtype is None:
        return captured
    value = tf.raw_ops.ReadVariableOp(resource=captured, dtype=tf.as_dtype(dtype))
    return tf.Variable(value, trainable=False)
