"""The chain of differences between models, for ``transfer.bits = "auto"`` and for slow links.

For each model, the leader writes the difference to the model before into the stream, and then the
whole model (``schemas.weights.model_differences``). The notice names both the whole model and the
last differences, each with the hash of its base. A worker that has one of these bases downloads the
differences from there on, and any other worker the whole model.

Bases are known by their hashes and not by their versions. So a rollback or a new leader can cost a
whole download, but cannot lead to a wrong model.

The notice also has the hash of the model's levels, which each receiver checks.

The "levels" of an exact model are its tensors, and the whole model is the usual message. Its
difference is an exclusive or, which only the compression of its parts makes short.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from fluffle.broker.parts import Parts
from fluffle.broker.rabbitmq.transfers.parts_stream import PartsStream
from fluffle.broker.transport import Envelope
from fluffle.schemas import GlobalModel, Tensors, decode, tensors_sha256
from fluffle.schemas.codec import Buffer
from fluffle.schemas.tensors import raw_bytes, spec
from fluffle.schemas.weights.model_differences import (
    apply_difference,
    can_diff,
    difference,
    useful_chain_start,
)
from fluffle.schemas.weights.rounded_model import pack_model

#: Headers of a notice: the hash of the model's levels, and the places of the last differences.
LEVELS = "parts_levels_sha256"
CHAIN = "parts_chain"
#: So many digits of a hash name a base. The whole hash of the result is checked.
_DIGITS = 8
_PLACE = re.compile(r"(\w+):(\w+):([1-9][0-9]{0,9}):([0-9]{1,18}):([1-9][0-9]{0,9})")


@dataclass(frozen=True)
class BaseLevels:
    """A model's levels, to which the next difference is added."""

    tensors: Tensors
    sha256: str


@dataclass(frozen=True)
class _Difference:
    base_sha256: str
    parts: Parts
    #: ``PartsStream.written`` before these parts.
    start: int

    def __str__(self) -> str:
        one = self.parts
        return f"{self.base_sha256[:_DIGITS]}:{one.name}:{one.size}:{one.offset}:{one.length}"


class DifferenceChain:
    """The leader's side. It needs one thread at a time."""

    def __init__(self, stream: PartsStream, put: Callable[..., Parts]) -> None:
        """put: as ``stream.put``."""
        self._stream = stream
        self._put = put
        self._base: BaseLevels | None = None
        self._differences: list[_Difference] = []

    def extend(self, model: GlobalModel) -> dict[str, int | str]:
        """Write this model's difference and the whole model. Returns the headers of its notice."""
        levels = pack_model(model).tensors
        is_exact = model.plan.bits is None

        def put(base: Tensors | None) -> Parts:
            sent = model.model_copy(
                update={"tensors": (_xor if is_exact else difference)(levels, base)}
            )
            return self._put(Envelope.of(sent), compresses=is_exact and base is not None)

        chain = []
        if self._base and (_have_one_spec if is_exact else can_diff)(levels, self._base.tensors):
            start = self._stream.written
            newest = _Difference(self._base.sha256, put(self._base.tensors), start)
            chain = [*self._differences, newest]
            if len(chain) > 1 and chain[-2].base_sha256 == newest.base_sha256:
                del chain[-2]  # it is empty, as after each missed deadline
        self._base = BaseLevels(levels, tensors_sha256(levels))
        whole = put(None)
        if any(one.parts.offset >= whole.offset for one in chain):
            chain = []  # the stream is a new one, in which a reader would wait for these places
        chain = [one for one in chain if self._stream.written - one.start < self._stream.keeps]
        sizes = [one.parts.size for one in chain]
        self._differences = chain[-1 if is_exact else useful_chain_start(sizes, whole.size) :]
        places = " ".join(map(str, self._differences))
        return whole.headers() | {LEVELS: self._base.sha256, CHAIN: places}


def differences_after(base: BaseLevels | None, notice: Envelope) -> list[Parts]:
    """Returns the places of the differences from this base to the notice's model, if it has any."""
    needed: list[Parts] = []
    for digits, name, *numbers in reversed(_PLACE.findall(str(notice.headers.get(CHAIN, "")))):
        size, offset, length = map(int, numbers)
        needed.insert(0, Parts(name, size, offset, length))
        if base and base.sha256.startswith(digits):
            return needed
    return []


def assemble_levels(
    notice: Envelope, bodies: Sequence[Buffer], base: BaseLevels | None
) -> BaseLevels:
    """Returns the levels of the notice's model, from the whole model or from differences to
    ``base``. Raises: ValueError or DecodeError if the result is not this model.
    """
    levels = base.tensors if base else {}
    for body in bodies:
        sent = decode(body)
        is_exact = isinstance(sent, GlobalModel) and sent.plan.bits is None
        levels = (_xor if is_exact else apply_difference)(sent.payload or {}, levels or None)
    sha256 = tensors_sha256(levels)
    if sha256 != notice.headers[LEVELS]:
        raise ValueError("its hash is not the one that the aggregator has named")
    return BaseLevels(levels, sha256)


def _have_one_spec(tensors: Tensors, base: Tensors) -> bool:
    return spec(tensors) == spec(base)


def _xor(tensors: Tensors, base: Tensors | None) -> Tensors:
    """Makes an exact model's difference, and reverses it. Raises: ValueError."""
    if base is None:
        return tensors
    if not _have_one_spec(tensors, base):
        raise ValueError("the names or shapes of the tensors do not fit")
    changed = {}
    for name, array in tensors.items():
        new, old = (np.frombuffer(raw_bytes(one), np.uint8) for one in (array, base[name]))
        changed[name] = np.frombuffer((new ^ old).data.toreadonly(), array.dtype).reshape(
            array.shape
        )
    return changed
