"""Compresses parts without loss, for slow links.

In a float, only the bytes with the sign, the exponent and trailing zeros can be predicted. So every
fourth byte goes into one *plane*, and Zstandard codes each plane with its own statistics. An update
keeps about two thirds of its size. A model gains as much only as its difference to the one before.
"""

import numpy as np

from fluffle.base.sizes import MIB
from fluffle.schemas.codec import Buffer
from fluffle.schemas.transforms.entropy_coding import DAMAGED, compress_sections, decompressor

_PLANES = 4
#: A part is padded so that it shrinks at most by this factor. Otherwise, a sender could fill the
#: aggregator's disk at almost no cost.
_MOST_GAIN = 16
#: A link is slow if a transfer takes so many seconds, at fewer than so many bytes a second. One
#: core compresses more than twenty times as fast.
_SLOW_S = 0.25
_SLOW_SPEED = 16 * MIB


def is_slow(size: int, seconds: float) -> bool:
    """Returns whether a transfer of so many bytes shows a link on which compression pays."""
    return seconds > max(_SLOW_S, size / _SLOW_SPEED)


def compress(body: Buffer) -> bytes:
    """Returns the compressed bytes, which may be more than before."""
    values = np.frombuffer(body, np.uint8)
    packed = compress_sections(values[plane::_PLANES] for plane in range(_PLANES))
    return packed.ljust(len(values) // _MOST_GAIN, b"\0")


def decompress(packed: Buffer, size: int) -> bytes:
    """Reverse ``compress``. Returns no bytes unless the result has this size."""
    if size < 0 or len(packed) < size // _MOST_GAIN:
        return b""
    stream = decompressor(packed)
    values = np.empty(size, np.uint8)
    try:
        for plane in (values[first::_PLANES] for first in range(_PLANES)):
            if len(section := stream.read(len(plane))) < len(plane):
                return b""
            plane[:] = np.frombuffer(section, np.uint8)
    except DAMAGED:
        return b""
    return values.tobytes()
