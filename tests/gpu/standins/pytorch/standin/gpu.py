"""Loads what was compiled from ``gpu.cpp``, and reads its counters."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache


@cache
def library() -> ctypes.CDLL:
    gpu = ctypes.CDLL(os.environ["STANDIN_LIBRARY"])
    gpu.standin_waits.restype = gpu.standin_held.restype = ctypes.c_long
    gpu.standin_uploaded.restype = gpu.standin_downloaded.restype = ctypes.c_long
    gpu.standin_limit.argtypes = [ctypes.c_long]
    gpu.standin_generator.argtypes = [ctypes.c_void_p]
    return gpu


@dataclass
class Counts:
    #: How often the host has waited until the GPU had done all earlier work.
    waits: int = 0
    #: The bytes that were copied to the GPU, and from it.
    uploaded: int = 0
    downloaded: int = 0


@contextmanager
def counted() -> Iterator[Counts]:
    """Yields the counts of this context, which are set at its end."""
    counts = Counts()
    readers = {name: getattr(library(), f"standin_{name}") for name in vars(counts)}
    before = {name: read() for name, read in readers.items()}
    yield counts
    vars(counts).update({name: read() - before[name] for name, read in readers.items()})


def held() -> int:
    """Returns the bytes that are on the GPU now."""
    return library().standin_held()


def limit_memory(size: int) -> None:
    """From now on, more bytes than these raise OutOfMemoryError. 0: no limit."""
    library().standin_limit(size)
