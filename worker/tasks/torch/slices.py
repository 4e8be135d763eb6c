"""Pickles the slices of one tensor so that they share their memory.

PyTorch pickles the whole tensor with each of its slices. If a thousand clients have their examples
as slices, that is a thousand copies of the data set.
"""

import sys
from typing import Any


class SharedSlices:
    """A reducer for ``Pickler.reducer_override``."""

    def __init__(self) -> None:
        #: The bytes of each sliced tensor, by their address. Pickle stores an object only once.
        self._wholes: dict[int, Any] = {}

    def __call__(self, value: Any) -> Any:
        torch = sys.modules.get("torch")
        if torch is None or type(value) is not torch.Tensor or not _is_plain(value, torch):
            return NotImplemented
        storage = value.untyped_storage()
        if value.nbytes >= storage.nbytes():
            return NotImplemented
        if storage.data_ptr() not in self._wholes:
            self._wholes[storage.data_ptr()] = torch.empty(0, dtype=torch.uint8).set_(storage)
        place = value.storage_offset(), value.shape, value.stride()
        return _slice_of, (self._wholes[storage.data_ptr()], value.dtype, place)


def _is_plain(tensor: Any, torch: Any) -> bool:
    """Returns whether a dtype and a place in memory say all about this tensor."""
    has_more = tensor.requires_grad or vars(tensor) or tensor.is_conj() or tensor.is_neg()
    is_dense = tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_quantized)
    return bool(tensor.is_cpu and is_dense and not has_more)


def _slice_of(whole: Any, dtype: Any, place: tuple[Any, ...]) -> Any:
    return whole.new_empty(0, dtype=dtype).set_(whole.untyped_storage(), *place)
