"""Reads two file formats of data sets: idx and pickle. Pickles cannot run code here."""

import io
import math
import pickle
import tarfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from fluffle.worker.datasets.recipe import Pixels, Unavailable

#: The idx files of MNIST. Data sets in the same format have files with the same names.
IDX_FILES = {
    "x_train": "train-images-idx3-ubyte",
    "y_train": "train-labels-idx1-ubyte",
    "x_test": "t10k-images-idx3-ubyte",
    "y_test": "t10k-labels-idx1-ubyte",
}


@contextmanager
def wrap_read_errors(what: object) -> Iterator[None]:
    """Inside this context, the errors of a damaged or unexpected file become ``Unavailable``."""
    try:
        yield
    except (
        OSError,
        ValueError,
        LookupError,
        TypeError,
        AttributeError,
        EOFError,
        zlib.error,
        pickle.UnpicklingError,
        tarfile.TarError,
        zipfile.BadZipFile,
    ) as error:
        raise Unavailable(f"cannot read {what} ({error})") from None


def read_idx(data: bytes) -> Pixels:
    """Returns the uint8 array of an idx file. Raises: ValueError.

    The file (LeCun's format) has the bytes 0, 0, 8, the number of dimensions, the size of each
    dimension as a big-endian uint32, and the values.
    """
    if len(data) < 4 or data[:3] != b"\0\0\x08":
        raise ValueError("the data are not an idx file of unsigned bytes")
    start = 4 + 4 * data[3]
    shape = [int.from_bytes(data[i : i + 4], "big") for i in range(4, start, 4)]
    if len(data) != start + math.prod(shape):
        raise ValueError(f"an idx file of shape {shape} cannot have {len(data)} bytes")
    return np.frombuffer(data, np.uint8, offset=start).reshape(shape)


def _latin1(text: str, encoding: str) -> bytes:
    """Returns this text as bytes. Old pickles call this function to restore bytes objects."""
    if encoding != "latin1":
        raise pickle.UnpicklingError(f"the encoding {encoding!r} is not allowed")
    return text.encode("latin1")


#: The only functions and classes that a pickle of plain arrays needs. Pickles with any other
#: function or class are refused. The function that rebuilds an array is NumPy's own.
_ADMITTED = {
    ("numpy.core.multiarray", "_reconstruct"): np.empty(0).__reduce__()[0],
    ("numpy", "ndarray"): np.ndarray,
    ("numpy", "dtype"): np.dtype,
    ("_codecs", "encode"): _latin1,
}


class _ArraysOnly(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        try:
            return _ADMITTED[module, name]
        except KeyError:
            raise pickle.UnpicklingError(f"{module}.{name} is not allowed") from None


def read_pickled_arrays(data: bytes, encoding: str = "latin1") -> Any:
    """Returns tuples, lists and dicts of NumPy arrays from a pickle of Python 2 or 3.

    Raises: pickle.UnpicklingError if the pickle names a class or function that such data do not
    need. Such a class or function is never called.
    """
    return _ArraysOnly(io.BytesIO(data), encoding=encoding).load()
