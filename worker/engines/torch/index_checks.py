"""Checks indices and labels before a GPU gets them.

For a value out of range, the CPU raises an error. CUDA ends in an assertion, after which the
process cannot use the GPU again, and MPS may read other memory. So one patient could end a
training. Each check waits for the GPU.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor

from fluffle.worker.engines.torch.device.selection import device
from fluffle.worker.torch_internals import before_each_operation

#: The operations whose arguments begin with a tensor, an axis, and indices along this axis.
_ALONG_AXIS = {
    "gather",
    "index_add",
    "index_copy",
    "index_fill",
    "index_reduce",
    "index_select",
    "scatter",
    "scatter_add",
    "scatter_reduce",
}


def checked_indices() -> AbstractContextManager[object]:
    """Returns a context in which a value out of range raises an error, as on the CPU."""
    return nullcontext() if device().type == "cpu" else before_each_operation(check_ranges)


def check_ranges(operation: str, arguments: Sequence[Any]) -> None:
    """Raises: IndexError if this operation of ATen would get a value that it does not allow."""
    for values, least, most in _ranges(operation, arguments):
        if not ((values >= least) & (values <= most)).all():
            raise IndexError(f"{operation} got a value that is not between {least} and {most}")


def _ranges(operation: str, arguments: Sequence[Any]) -> Iterator[tuple[Tensor, int, int]]:
    """Yields each limited argument, with the least and the largest value that it may have."""
    call: list[Any] = [operation.strip("_"), *arguments]
    match call:
        case "embedding" | "embedding_bag" | "embedding_bag_forward_only", table, tokens, *_:
            yield tokens, 0, len(table) - 1
        case "nll_loss_forward" | "nll_loss2d_forward", outputs, labels, _, _, ignored:
            classes = outputs.shape[min(1, outputs.ndim - 1)]
            yield labels.masked_fill(labels == ignored, 0), 0, classes - 1
        case "multi_margin_loss", outputs, labels, *_:
            yield labels, 0, _length(outputs, -1) - 1
        case "multilabel_margin_loss_forward", outputs, labels, *_:
            yield labels, -1, _length(outputs, -1) - 1
        case "binary_cross_entropy", probabilities, targets, *_:
            yield probabilities, 0, 1
            yield targets, 0, 1
        case name, source, axis, places, *_ if name in _ALONG_AXIS:
            length = _length(source, axis)
            yield places, -length if name == "index_fill" else 0, length - 1
        case "take" | "put", source, places, *_:
            yield places, -source.numel(), source.numel() - 1
        case "index" | "index_put" | "index_put_impl", source, indices, *_:
            axis = 0
            for places in indices:
                if places is not None and places.dtype in (torch.bool, torch.uint8):  # a mask
                    axis += places.ndim
                    continue
                if places is not None:
                    yield places, -source.shape[axis], source.shape[axis] - 1
                axis += 1


def _length(tensor: Tensor, axis: int) -> int:
    return int(tensor.shape[axis]) if tensor.ndim else 1
