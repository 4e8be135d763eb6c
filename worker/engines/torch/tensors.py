"""Converts between NumPy's arrays and PyTorch's tensors, also in bfloat16."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fluffle.schemas.tensors import DTYPES
from fluffle.worker.tasks.redirection import parts_of

_BFLOAT16 = DTYPES["bfloat16"]


def tensor_of(array: NDArray[Any]) -> torch.Tensor:
    """Returns a tensor on the CPU, which may share the array's memory."""
    if not (array.flags.writeable and array.flags.c_contiguous):  # PyTorch would warn or refuse
        array = np.array(array, order="C")
    if array.dtype == _BFLOAT16:
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)


def view_of(tensor: torch.Tensor) -> NDArray[Any]:
    """Returns an array, which shares the memory of a tensor on the CPU."""
    if tensor.dtype == torch.bfloat16:
        return view_of(tensor.detach().view(torch.int16)).view(_BFLOAT16)
    array: NDArray[Any] = tensor.numpy(force=True)
    return array


def describe_value(value: Any) -> str:
    """Returns a tensor's dtype and shape for a message, or another value's type."""
    if not isinstance(value, torch.Tensor):
        return type(value).__name__
    return f"{str(value.dtype).removeprefix('torch.')}{list(value.shape)}"


def arrays_in(value: Any) -> Iterator[Any]:
    """Yields the tensors, arrays and pictures in an item or a batch."""
    waiting = [value]
    opened = set()
    for one in waiting:  # it grows
        if torch.is_tensor(one) or hasattr(one, "tobytes"):
            yield one
        elif not callable(one) and id(one) not in opened:
            opened.add(id(one))
            waiting += (one if isinstance(one, Mapping) else parts_of(one)).values()


def bytes_in(value: Any) -> tuple[bytes, ...]:
    """Returns the contents of an item or a batch, to compare them."""
    arrays = (view_of(one.to_dense()) if torch.is_tensor(one) else one for one in arrays_in(value))
    return tuple(one.tobytes() for one in arrays)


def graph_of(value: Any) -> set[Any]:
    """Returns the nodes of autograd through which the gradients of a value's tensors pass."""
    tensors = (one for one in arrays_in(value) if getattr(one, "requires_grad", False))
    waiting = [torch.autograd.graph.get_gradient_edge(one).node for one in tensors]
    nodes = set()
    for node in waiting:  # it grows
        if node is not None and node not in nodes:
            nodes.add(node)
            waiting += [following for following, _ in node.next_functions]
    return nodes


def sources_of(value: Any) -> dict[int, torch.Tensor]:
    """Returns the tensors in which these gradients end, by their ids."""
    ends = (node.variable for node in graph_of(value) if hasattr(node, "variable"))
    return {id(one): one for one in ends}
