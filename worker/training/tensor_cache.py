"""Keeps base models as an engine's tensors, so that each is copied to a GPU only once.

At any time, clients train from only a few versions, and many clients use the same version.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable

from fluffle.base.sizes import MIB
from fluffle.schemas.tensors import Array
from fluffle.worker.type_aliases import Tensor

#: The largest number of bytes to keep. The cache always keeps one model, even if this model is
#: larger.
KEPT_BYTES = 16 * MIB


class TensorCache:
    """Remembers the last global models as tensors, so that each model is converted only once.
    Thread-safe.
    """

    def __init__(
        self, convert: Callable[[list[Array]], list[Tensor]], kept_bytes: int = KEPT_BYTES
    ) -> None:
        self._convert = convert
        self._limit = kept_bytes
        self._lock = threading.Lock()
        #: The tensors by the ids of the arrays from which they were made. Each entry also contains
        #: these arrays, so that no other array can get the same id.
        self._known: OrderedDict[tuple[int, ...], tuple[list[Array], list[Tensor]]] = OrderedDict()
        #: The size of the kept tensors in bytes.
        self.kept_bytes = 0

    def find(self, arrays: list[Array]) -> list[Tensor] | None:
        """Returns the tensors that were made from these arrays, or None if the cache does not
        have them.
        """
        key = tuple(map(id, arrays))
        with self._lock:
            if key not in self._known:
                return None
            self._known.move_to_end(key)
            return self._known[key][1]

    def instead_of(self, array: Array) -> Tensor:
        """Returns the tensor that was made from this array, or else the array itself."""
        with self._lock:
            for arrays, tensors in self._known.values():
                for known, tensor in zip(arrays, tensors, strict=True):
                    if known is array:
                        return tensor
        return array

    def make(self, arrays: list[Array]) -> list[Tensor]:
        """Returns these arrays as tensors. The cache keeps the tensors only if the arrays are
        read-only.
        """
        if (known := self.find(arrays)) is not None:
            return known
        tensors = self._convert(arrays)
        if any(array.flags.writeable for array in arrays):
            return tensors
        with self._lock:
            _, kept = self._known.setdefault(tuple(map(id, arrays)), (arrays, tensors))
            if kept is tensors:
                self.kept_bytes += _size(arrays)
            while self.kept_bytes > self._limit and len(self._known) > 1:
                _, (old, _) = self._known.popitem(last=False)
                self.kept_bytes -= _size(old)
        return kept


def _size(arrays: list[Array]) -> int:
    return sum(array.nbytes for array in arrays)
