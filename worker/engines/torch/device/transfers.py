"""Copies between the host and a GPU. The host waits for the GPU at each ordinary copy, so small
tensors are copied together.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fluffle.base.sizes import MIB
from fluffle.worker.engines.torch.tensors import tensor_of, view_of

#: Tensors are copied together up to this size. The GPU needs this much memory besides them.
_TOGETHER_BYTES = 16 * MIB


def copy_to_device(
    tensor: torch.Tensor, device: torch.device, dtype: torch.dtype | None
) -> torch.Tensor:
    """Like ``tensor.to``, but the host does not wait for a CUDA GPU, and so can make the next
    batch during a step. On MPS, PyTorch does not promise that this is safe.
    """
    # A subclass, such as a picture of torchvision, must stay one.
    is_plain = type(tensor) is torch.Tensor and tensor.layout == torch.strided
    if is_plain and dtype in (None, tensor.dtype) and tensor.device == device:
        return tensor  # ``to`` would do the same, but takes longer
    if device.type != "cuda" or not tensor.is_cpu or not is_plain or tensor.is_nested:
        return tensor.to(device, dtype)
    # The GPU reads later, so it gets a copy that nobody changes. PyTorch keeps it until then.
    pinned = torch.empty_like(tensor, dtype=dtype, pin_memory=True).copy_(tensor)
    return pinned.to(device, non_blocking=True)


def iter_on_host(tensors: Sequence[Any]) -> Iterator[tuple[int, Any]]:
    """Yields each tensor's position, and its values on the CPU, which may share their memory.
    Plain numbers stay as they are.
    """
    yield from ((i, one) for i, one in enumerate(tensors) if getattr(one, "is_cpu", True))
    for bundle in _bundles(tensors):
        flat = [tensors[i].detach().flatten() for i in bundle]
        joined = flat[0] if len(flat) == 1 else torch.cat(flat)
        pieces = joined.cpu().split([len(one) for one in flat])
        for i, piece in zip(bundle, pieces, strict=True):
            yield i, piece.view(tensors[i].shape)


def arrays_of(tensors: Sequence[torch.Tensor]) -> list[NDArray[Any]]:
    """Returns a copy of each tensor's values."""
    arrays = {i: view_of(tensor).copy() for i, tensor in iter_on_host(tensors)}
    return [arrays[i] for i in range(len(tensors))]


def assign(tensors: Sequence[torch.Tensor], arrays: Sequence[NDArray[Any]]) -> None:
    """Give each tensor the values of an array with its shape and dtype."""
    for tensor, array in zip(tensors, arrays, strict=True):
        if tensor.is_cpu:  # ``tensor_of`` would first copy a version, whose arrays are read-only
            np.copyto(view_of(tensor), array)
    for bundle in _bundles(tensors):
        first = tensors[bundle[0]]
        if len(bundle) == 1:  # it may be large
            first.detach().copy_(tensor_of(arrays[bundle[0]]))
            continue
        joined = tensor_of(np.concatenate([arrays[i].ravel() for i in bundle])).to(first.device)
        pieces = joined.split([arrays[i].size for i in bundle])
        for i, piece in zip(bundle, pieces, strict=True):
            tensors[i].detach().copy_(piece.view(arrays[i].shape))


def tensors_on(device: torch.device, arrays: Sequence[NDArray[Any]]) -> list[torch.Tensor]:
    """Returns the arrays as tensors on this device. On the CPU, they may share their memory."""
    if device.type == "mps":  # it lacks float64
        arrays = [one.astype(np.float32) if one.dtype == np.float64 else one for one in arrays]
    tensors = [tensor_of(array) for array in arrays]
    if device.type != "cpu":
        tensors = [torch.empty_like(tensor, device=device) for tensor in tensors]
        assign(tensors, arrays)
    return tensors


def _bundles(tensors: Sequence[torch.Tensor]) -> Iterator[list[int]]:
    """Yields the positions of the tensors that are on a GPU, in groups that one copy can take."""
    by_kind: dict[tuple[torch.device, torch.dtype], list[int]] = {}
    for i, tensor in enumerate(tensors):
        if not getattr(tensor, "is_cpu", True):
            by_kind.setdefault((tensor.device, tensor.dtype), []).append(i)
    for positions in by_kind.values():
        bundle: list[int] = []
        size = 0
        for i in positions:
            if bundle and size + tensors[i].nbytes > _TOGETHER_BYTES:
                yield bundle
                bundle = []
                size = 0
            bundle.append(i)
            size += tensors[i].nbytes
        yield bundle
