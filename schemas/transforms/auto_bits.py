"""The two transforms of ``bits = "auto"``: one for models, and one for updates.

The idea for updates is from Mitchell, Ballé, Charles, Konečný: Optimizing the
Communication-Accuracy Trade-off in Federated Learning with Rate-Distortion Theory, arXiv
2201.02664: round at random to equal steps, and leave the rest to a lossless code.

Running statistics, a strategy's own arrays and small tensors travel exactly. A client's clipping
and noise come before the rounding. With secure aggregation, or with a step ``cast`` or
``quantise``, ``transfer.bits`` changes only the downloads.

Simulated clients train from the same rounded weights as sites. The sizes of their transfers, and
with them the order of events, can depend on the release of Python's Zstandard.
"""

import math

import numpy as np

from fluffle.schemas.tensors import DTYPES, Spec, Tensors, spec
from fluffle.schemas.transforms.base import Draws, is_trainable, range_tensor_name
from fluffle.schemas.transforms.entropy_coding import pack, unpack
from fluffle.schemas.transforms.quantisation_grid import count_lines, is_worth_rounding, pieces

#: The largest steps, as shares of the root mean square. The errors of updates cancel out in their
#: sum, but all clients train from the same rounded model.
_MODEL_STEP = 1 / 32
_UPDATE_STEP = 1.0
#: About how many values of an update fit into a byte.
_VALUES_A_BYTE = 3


class ModelOnGrid:
    """The nearest level for each weight. ``model_differences`` packs these levels."""

    def spec(self, before: Spec) -> Spec:
        """Returns the spec of each tensor's flattened levels, and of its exponents."""
        after: Spec = {}
        for name, (_, shape) in before.items():
            after[name] = ("int16", (math.prod(shape),))
            after[range_tensor_name(name)] = ("int8", (count_lines(shape),))
        return after

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Round each weight to the nearest level."""
        sent: Tensors = {}
        for name, array in tensors.items():
            flat = array.reshape(-1)
            levels = np.empty(array.size, np.int16)
            exponents = np.empty(count_lines(array.shape), np.int8)
            for piece in pieces(array.shape):
                exponents[piece.lines], levels[piece.values] = piece.rounded(flat, _MODEL_STEP)
            sent |= {name: levels, range_tensor_name(name): exponents}
        return sent

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """Converts the levels back."""
        restored: Tensors = {}
        for name, (dtype, shape) in before.items():
            levels = tensors[name].view(np.int16)
            exponents = tensors[range_tensor_name(name)].view(np.int8)
            flat = np.empty(len(levels), DTYPES[dtype])
            for piece in pieces(shape):
                piece.restore(exponents[piece.lines], levels[piece.values], flat)
            restored[name] = flat.reshape(shape)
        return restored


class PackedUpdate:
    """Rounds a delta up or down at random, and packs its levels."""

    def spec(self, before: Spec) -> Spec:
        """Returns the spec with the usual lengths. The true ones depend on the values."""
        sizes = {name: math.prod(before[name][1]) for name in packed_names(before)}
        return before | {name: ("uint8", (n // _VALUES_A_BYTE,)) for name, n in sizes.items()}

    def apply(self, tensors: Tensors, draws: Draws) -> Tensors:
        """Replace each large tensor by its packed levels."""
        sent = dict(tensors)
        for name in packed_names(spec(tensors)):
            flat = tensors[name].reshape(-1)
            cut = pieces(tensors[name].shape)
            sent[name] = pack(piece.rounded(flat, _UPDATE_STEP, draws.rounding) for piece in cut)
        return sent

    def restore(self, tensors: Tensors, before: Spec) -> Tensors:
        """Unpack the levels, and convert them back. Raises: ValueError if they do not fit."""
        restored = {name: tensors[name] for name in before}
        for name in packed_names(before):
            dtype, shape = before[name]
            flat = np.empty(math.prod(shape), DTYPES[dtype])
            for piece, exponents, levels in unpack(tensors[name], shape):
                piece.restore(exponents, levels, flat)
            restored[name] = flat.reshape(shape)
        return restored


def packed_names(before: Spec) -> list[str]:
    """Returns the names of the tensors that ``PackedUpdate`` packs."""
    return [name for name, one in before.items() if _is_packed(name, *one)]


def _is_packed(name: str, dtype: str, shape: tuple[int, ...]) -> bool:
    # The values that top_k or random_k has chosen are a vector, but no small part of the update.
    return name == "sparse/values" or (is_trainable(name) and is_worth_rounding(dtype, shape))
