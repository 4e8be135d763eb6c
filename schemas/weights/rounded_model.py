"""A model in fewer bits, for ``transfer.bits``.

The rounding depends only on the model, the run's seed and the version. So a client trains from the
same weights whether it gets the packed model from RabbitMQ, or the exact one within a
process.
"""

import math

import numpy as np

from fluffle.base.errors import UserError
from fluffle.schemas.codec import MAX_RANK
from fluffle.schemas.messages import GlobalModel
from fluffle.schemas.tables.update_steps import Bits, rounding_to
from fluffle.schemas.tensors import DTYPES, Array, Spec, Tensors, dtype_name, is_float, spec
from fluffle.schemas.transforms import Draws
from fluffle.schemas.transforms.auto_bits import ModelOnGrid
from fluffle.schemas.transforms.base import Transform
from fluffle.schemas.transforms.quantisation import QuantiseBlocks
from fluffle.schemas.transforms.quantisation_grid import is_worth_rounding

#: Smaller tensors, such as biases and the scales of norms, save little and stay exact.
_LEAST_VALUES = 256
#: For each rounded tensor, an empty one with its dtype, and with its shape after a leading 0.
_LIKE = "rounded_from/"


def is_rounded(model: GlobalModel) -> bool:
    """Returns whether clients get this model in fewer bits. The last version is exact."""
    return bool(_to_round(model))


def pack_model(model: GlobalModel) -> GlobalModel:
    """Returns the model as it travels to clients. With "auto", ``model_differences`` compresses
    it on the way.
    """
    exact = _to_round(model)
    if model.plan.bits is None or not exact:
        return model
    rng = np.random.default_rng([model.plan.seed, model.version, *_LIKE.encode()])
    rounded = _transform(model.plan.bits).apply(exact, Draws(rng, rng))
    likes = {_LIKE + name: np.empty((0, *a.shape), a.dtype) for name, a in exact.items()}
    return model.model_copy(update={"tensors": model.tensors | rounded | likes})


def as_received(model: GlobalModel) -> GlobalModel:
    """Returns the model from which clients train, for an exact or a packed one."""
    if model.plan.bits is None:
        return model
    step = _transform(model.plan.bits)
    arrived = pack_model(model).tensors
    before = exact_spec(arrived)
    tensors = {name: a for name, a in arrived.items() if not name.startswith(_LIKE)}
    sent = step.spec(before)
    if not sent.items() <= spec(tensors).items():
        raise UserError("the aggregator has sent tensors that do not fit transfer.bits")
    restored = step.restore(tensors, before)
    for array in restored.values():
        array.flags.writeable = False
    kept = {name: a for name, a in tensors.items() if name in before or name not in sent}
    return model.model_copy(update={"tensors": kept | restored})


def exact_spec(tensors: Tensors) -> Spec:
    """Returns the dtypes and shapes that the rounded tensors of a packed model had before."""
    likes = {name: a for name, a in tensors.items() if name.startswith(_LIKE)}
    return {name.removeprefix(_LIKE): (dtype_name(a), a.shape[1:]) for name, a in likes.items()}


def saved_bytes(model: GlobalModel) -> int:
    """Returns how many bytes fewer the tensors of the packed model have. For "auto", this
    is an estimate for a whole model: ``DownloadSizes`` has the true sizes.
    """
    if model.plan.bits is None:
        return 0
    exact = _to_round(model)
    if model.plan.bits == "auto":
        return sum(array.nbytes - array.size for array in exact.values())
    sent = _transform(model.plan.bits).spec(spec(exact)).values()
    after = sum(math.prod(shape) * DTYPES[dtype].itemsize for dtype, shape in sent)
    return sum(array.nbytes for array in exact.values()) - after


def _transform(bits: Bits) -> Transform:
    if bits == "auto":
        return ModelOnGrid()
    return QuantiseBlocks() if bits == 8 else rounding_to(bits)


def _to_round(model: GlobalModel) -> Tensors:
    bits = model.plan.bits
    if bits is None or model.final:
        return {}
    return {
        name: array
        for name, array in model.tensors.items()
        if name.startswith("trainable/")
        and array.ndim < MAX_RANK
        and _rounding_saves_bytes(array, bits)
    }


def _rounding_saves_bytes(array: Array, bits: Bits) -> bool:
    if bits == "auto":
        return is_worth_rounding(dtype_name(array), array.shape)
    return is_float(array) and 8 * array.itemsize > bits and array.size >= _LEAST_VALUES
