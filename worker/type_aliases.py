"""Names for values that a type checker cannot describe.

These values have several possible types, or come from libraries without type information. A type
checker accepts anything for these names. They tell readers what a function takes and returns.
"""

from typing import Any

#: Inputs or targets of a model: an array or a tensor, or a dict, list or tuple of them. The first
#: axis of each array counts the examples.
type Nested = Any
#: One array of inputs or targets: an array of NumPy, a table of pandas, or a tensor.
type Leaf = Any
#: A value in the compiled code of an engine, TensorFlow or JAX. (``fluffle.Tensors`` is something
#: else: the named NumPy arrays of a model or an update.)
type Tensor = Any
#: The gradient of one weight: a tensor, or ``tf.IndexedSlices`` for an embedding. None if the loss
#: does not depend on the weight.
type Gradient = Any
#: A variable of Keras or TensorFlow, such as a weight of a model.
type Variable = Any
#: A function that ``tf.function`` has compiled.
type Graph = Any
#: A loss or a metric as Keras's ``compile`` takes it: a name, a function or an object. For a model
#: with several outputs, also a list or a dict of them.
type LossOrMetric = Any
#: The cells of one column of a table, as an array of pyarrow.
type ArrowColumn = Any
