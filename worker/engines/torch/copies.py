"""Copies between the host and a card. The host waits for the card at each ordinary copy, so small
tensors are copied together.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fluffle.base.sizes import MIB
from fluffle.worker.engines.torch.tensors import array_of, tensor_of, view_of

#: Tensors are copied together up to this size. The card needs this much memory besides them.
_TOGETHER_BYTES = 16 * MIB


def arrays_of(tensors: Sequence[torch.Tensor]) -> list[NDArray[Any]]:
    """Returns a copy of each tensor's values."""
    arrays = {i: array_of(tensor) for i, tensor in enumerate(tensors) if tensor.is_cpu}
    for bundle in _bundles(tensors):
        flat = [tensors[i].detach().flatten() for i in bundle]
        joined = flat[0] if len(flat) == 1 else torch.cat(flat)
        pieces = joined.cpu().split([len(one) for one in flat])
        for i, piece in zip(bundle, pieces, strict=True):
            # A view would keep the memory of the whole bundle.
            arrays[i] = array_of(piece.view(tensors[i].shape))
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


def _bundles(tensors: Sequence[torch.Tensor]) -> Iterator[list[int]]:
    """Yields the positions of the tensors that are on a card, in groups that one copy can take."""
    by_kind: dict[tuple[torch.device, torch.dtype], list[int]] = {}
    for i, tensor in enumerate(tensors):
        if not tensor.is_cpu:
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
