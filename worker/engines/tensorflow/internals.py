"""Every private name of TensorFlow that Fluffle uses. A new release of TensorFlow may change these
names.

To import this module does not import TensorFlow.
"""

from collections.abc import Sequence
from typing import Any

from fluffle.worker.type_aliases import Graph, Tensor

#: With these attributes, TensorFlow calls a function, and does not copy it into its caller's graph.
NOT_INLINED = {"_noinline": True}


def call_unchecked(function: Graph, inputs: Sequence[Tensor]) -> Any:
    """Call a traced function without comparing the inputs with its signature."""
    return function._call_flat(inputs, function.captured_inputs)


def uses_onednn() -> bool:
    """Returns whether the kernels of oneDNN are on. Imports TensorFlow."""
    from tensorflow.python.util import _pywrap_util_port

    return bool(_pywrap_util_port.IsMklEnabled())


def dtype_behind(handle: Tensor) -> int | None:
    """Returns the number of the dtype of a variable, given its handle. Returns None for other
    tensors, also for the handles of look-up tables.
    """
    if handle.dtype.name != "resource" or handle._handle_data is None:
        return None
    (content,) = handle._handle_data.shape_and_type
    return int(content.dtype)
