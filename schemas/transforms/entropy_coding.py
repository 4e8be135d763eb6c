"""Packs the levels of a tensor (``quantisation_grid``) with Zstandard, without loss.

Zstandard spends at least one bit on each byte, and most levels are 0 or ±1. So a piece is written
as these sections, of which each is compressed with its own statistics::

    exponents     a byte for each row and column
    not zero      a bit for each level
    negative      a bit for each level that is not 0
    large         a bit for each level that is not 0: whether it is beyond ±1
    magnitudes    the low bytes of the large levels, and then their high bytes

The length of each section follows from the tensor's shape and the sections before it. The reader
unpacks no more than this, whatever the bytes claim.
"""

import io
from collections.abc import Iterable, Iterator
from compression import zstd

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.tensors import Array, raw_bytes
from fluffle.schemas.transforms.quantisation_grid import Exponents, Levels, TensorChunk, pieces

_WINDOW_LOG = 17
#: Repetitions among levels are chance, and cost more than they save. So hardly any are looked for.
_OPTIONS: dict[int, int] = {
    zstd.CompressionParameter.strategy: zstd.Strategy.fast,
    zstd.CompressionParameter.window_log: _WINDOW_LOG,
    zstd.CompressionParameter.hash_log: 6,
    zstd.CompressionParameter.min_match: 7,
}
#: What a ``decompressor`` raises for wrong bytes, and for too few.
DAMAGED = (zstd.ZstdError, EOFError)


def compress_sections(sections: Iterable[NDArray[np.generic]]) -> bytes:
    """Returns one frame, in which each section is coded with its own statistics."""
    stream = zstd.ZstdCompressor(options=_OPTIONS)
    blocks = [stream.compress(section.tobytes(), stream.FLUSH_BLOCK) for section in sections]
    return b"".join([*blocks, stream.flush()])


def decompressor(packed: bytes | memoryview) -> zstd.ZstdFile:
    """Returns a reader for the bytes of ``compress_sections``. Its memory is limited."""
    limit: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG}
    return zstd.ZstdFile(io.BytesIO(packed), options=limit)


def pack(rounded: Iterable[tuple[Exponents, Levels]]) -> NDArray[np.uint8]:
    """Returns the bytes for the exponents and levels of a tensor's pieces."""
    sections = (one for exponents, levels in rounded for one in (exponents, *_sections(levels)))
    return np.frombuffer(compress_sections(sections), np.uint8)


def unpack(
    packed: Array, shape: tuple[int, ...]
) -> Iterator[tuple[TensorChunk, Exponents, Levels]]:
    """Reverse ``pack``. Raises: ValueError if these are not the bytes of such a tensor."""
    stream = decompressor(raw_bytes(packed))

    def read(count: int) -> NDArray[np.uint8]:
        section = stream.read(count)
        if len(section) < count:
            raise ValueError("a packed tensor has too few values")
        return np.frombuffer(section, np.uint8)

    def read_bits(count: int) -> NDArray[np.bool_]:
        return np.unpackbits(read(-(-count // 8)), count=count).view(np.bool_)

    try:
        for piece in pieces(shape):
            exponents = read(piece.rows + piece.columns).view(np.int8)
            levels = np.zeros(piece.rows * piece.columns, np.int16)
            places = np.flatnonzero(read_bits(len(levels)))
            values = 1 - 2 * read_bits(len(places)).astype(np.int16)
            large = np.flatnonzero(read_bits(len(places)))
            low = read(len(large)).astype(np.int16)
            high = read(len(large)).astype(np.int16)
            values[large] *= low | (high << 8)
            levels[places] = values
            yield piece, exponents, levels
        if stream.read(1):
            raise ValueError("a packed tensor has too many values")
    except DAMAGED as error:
        raise ValueError(f"a packed tensor is damaged ({error})") from None


def _sections(levels: Levels) -> Iterator[NDArray[np.uint8]]:
    is_set = levels != 0
    values = levels.compress(is_set)
    magnitudes = np.abs(values).view(np.uint16)
    is_large = magnitudes > 1
    large = magnitudes.compress(is_large)
    yield np.packbits(is_set)
    yield np.packbits(values < 0)
    yield np.packbits(is_large)
    yield large.astype(np.uint8)
    yield (large >> 8).astype(np.uint8)
