"""Rows of updates as PyTorch's tensors (``schemas.rows``)."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fluffle.schemas.tensors import Array
from fluffle.worker.engines.gpu_discovery import room_bytes
from fluffle.worker.engines.torch.device.selection import device
from fluffle.worker.engines.torch.device.transfers import copy_to_device
from fluffle.worker.engines.torch.tensors import tensor_of, view_of


class TorchDevice:
    """A ``RowDevice``."""

    def free_bytes(self) -> int:
        return room_bytes()

    def to_host(self, values: torch.Tensor) -> Array:
        return view_of(values)

    def weighted_sum(
        self, start: NDArray[np.float64] | None, terms: Sequence[tuple[float, Any]]
    ) -> NDArray[np.float64]:
        product = torch.empty(len(terms[0][1]), dtype=torch.float64, device=device())
        total = torch.zeros_like(product) if start is None else on_device(start)
        for weight, values in terms:
            # A fused operation would round in another way than the host.
            total += product.copy_(on_device(values)).mul_(weight)
        return view_of(total)


def on_device(values: Array | torch.Tensor) -> torch.Tensor:
    """Returns the values as a tensor on the GPU. The host does not wait for the copy."""
    tensor = tensor_of(values) if isinstance(values, np.ndarray) else values
    return copy_to_device(tensor, device(), None)


@torch.no_grad()  # type: ignore[untyped-decorator, unused-ignore]
def row_with_measures(
    trained: Sequence[torch.Tensor],
    base: Sequence[torch.Tensor],
    places: torch.Tensor,
    is_delta: bool,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the row, and its measures as ``RowMaker.arrays`` takes them."""
    values, start = (torch.cat([one.flatten() for one in tensors]) for tensors in (trained, base))
    change = values.sub_(start) if is_delta else start.sub_(values)
    length = torch.linalg.vector_norm(change, dtype=torch.float64, keepdim=True)
    return values, torch.cat([length.square(), values[places].double()])
