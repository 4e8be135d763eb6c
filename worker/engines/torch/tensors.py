"""Converts between NumPy's arrays and PyTorch's tensors, also in bfloat16."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fluffle.schemas.tensors import DTYPES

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
