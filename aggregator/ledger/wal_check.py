"""Finds damage in a ledger's write-ahead log. SQLite would treat the damaged place as the end of
the log, without any error.

A log has a header and frames, one for each page. Each frame has a checksum over everything before
the frame. The last frame of a transaction has the size of the database after the transaction
(https://sqlite.org/fileformat2.html#walformat). SQLite stops at the first frame with a wrong
checksum and ignores the rest. If a loss of power interrupted the last transaction, SQLite is right
to ignore the last frames. But if a bit flipped in an older transaction, all later transactions
would be lost silently.

The two cases can be distinguished. A transaction begins only after the previous transaction is
durable. So if more frames follow a complete transaction, the whole transaction was durable.
"""

import struct
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

_HEADER = 32
_FRAME_HEADER = 24
#: The first four bytes of a log. The last bit of these bytes tells the byte order of the numbers
#: from which the checksums are computed.
_MAGIC = 0x377F0682


class _Frame(NamedTuple):
    commits: bool
    #: Whether the frame belongs to this log, not to an older log in the same file.
    ours: bool
    #: Whether the frame's checksum is correct, given the checksum in the previous frame.
    follows: bool


class LogState(NamedTuple):
    """The state of SQLite's write-ahead log for a database."""

    #: A description of the damage; None if the log is not damaged.
    damage: str | None = None
    #: Whether the last transaction is incomplete.
    torn: bool = False


def examine_log(file: Path) -> LogState:
    """Check SQLite's write-ahead log for this database, if there is one. Raises: OSError."""
    seen: bytes | None = None
    while True:
        try:
            log = file.with_name(f"{file.name}-wal").read_bytes()
        except FileNotFoundError:
            return LogState()
        found = _examine(log)
        if found.damage is None or log == seen:  # else another process may write to the log
            return found
        seen = log


def _examine(log: bytes) -> LogState:
    if len(log) <= _HEADER:
        return LogState()
    magic, _, size, _, *salts = struct.unpack(">6I", log[:24])
    order = ">u4" if magic & 1 else "<u4"
    known = magic & ~1 == _MAGIC and size >= 512 and size & (size - 1) == 0
    head = np.frombuffer(log, order, 6)
    sums = np.frombuffer(log, ">u4", 2, 24)
    if not known or (_sums(head[None], np.zeros((1, 2), np.uint32)) != sums).any():
        return LogState("the header of its write-ahead log has changed")
    return _judge(_frames(log, size, salts, order))


def _frames(log: bytes, size: int, salts: list[int], order: str) -> list[_Frame]:
    step = _FRAME_HEADER + size
    count = (len(log) - _HEADER) // step
    frames = np.frombuffer(log, np.uint8, count * step, _HEADER).reshape(count, step)
    heads = np.ascontiguousarray(frames[:, :_FRAME_HEADER]).view(">u4")
    written = heads[:, 4:]
    before = np.concatenate([np.frombuffer(log, ">u4", 2, 24)[None], written[:-1]])
    summed = np.hstack([frames[:, :8], frames[:, _FRAME_HEADER:]]).view(order)
    ours = (heads[:, 2:4] == salts).all(axis=1)
    follows = ours & (_sums(summed, before) == written).all(axis=1)
    return [_Frame(*frame) for frame in zip(heads[:, 1] > 0, ours, follows, strict=True)]


def _judge(frames: list[_Frame]) -> LogState:
    first = next((i for i, frame in enumerate(frames) if not frame.follows), len(frames))
    rest = frames[first:]
    torn = any(frame.commits and frame.ours for frame in rest)
    # A flipped bit in a checksum makes two frames wrong: the frame with the checksum, and the next
    # frame.
    whole = next((i for i in (1, 2) if i < len(rest) and rest[i].follows), len(rest))
    end = next((i for i in range(whole, len(rest)) if not rest[i].follows), len(rest))
    if whole < len(rest) and any(frame.commits for frame in rest[: end - 1]):
        what = f"frame {first + 1} of its write-ahead log has changed"
        return LogState(f"{what}, and other frames were written after it")
    return LogState(torn=torn)


def _sums(words: NDArray[Any], before: NDArray[Any]) -> NDArray[np.uint32]:
    """Returns a checksum for each row of words. ``before`` has the initial checksum of each row.

    For each pair of words x, y: a += x + b; b += y + a, modulo 2^32. These operations are linear.
    """
    factors, begun = _factors(words.shape[1] // 2)
    return np.asarray(words.astype(np.uint32) @ factors + before.astype(np.uint32) @ begun)


@cache
def _factors(pairs: int) -> tuple[NDArray[np.uint32], NDArray[np.uint32]]:
    """Returns the factors by which each word is multiplied in the final checksum, and the factors
    for the initial checksum.
    """
    step = np.array([[1, 1], [1, 2]], np.uint32)
    last = np.array([[1, 1], [0, 1]], np.uint32)
    factors = np.empty((pairs, 2, 2), np.uint32)
    power = np.eye(2, dtype=np.uint32)
    for pair in reversed(range(pairs)):
        factors[pair] = last @ power
        power = step @ power
    return factors.reshape(-1, 2), power
