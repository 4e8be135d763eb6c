"""A data set's recipe: its arrays, their hashes, and its sources."""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError

Pixels = NDArray[np.uint8]
Arrays = Mapping[str, NDArray[Any]]

#: A function that is called during a download. The function gets the name of the current action,
#: the bytes so far, and the total bytes. None: the total is unknown.
Progress = Callable[[str, int, int | None], None]
#: A function that returns the arrays from one source. The first argument is an empty folder for
#: temporary files. Raises: Unavailable.
Read = Callable[[Path, Progress], Arrays]

FIELDS = ("x_train", "y_train", "x_test", "y_test")
#: Further fields for data with owners: the owners of the training and of the test examples.
OWNERS = ("owner_train", "owner_test")


class Unavailable(Exception):
    """The error of a source that does not have the data. The text names the reason, in one line."""


@dataclass(frozen=True, slots=True, eq=False)
class Dataset:
    """The examples of a data set and their targets. The arrays are read-only, and may stay on disk
    until a program uses them.

    x: shape (examples, …).
    y: shape (examples, …), the class of each example, or of each position in an example.
    owner: shape (examples,), the number of each example's owner, 0 to N - 1. None: the examples
    have no owners.
    """

    x_train: NDArray[Any]
    y_train: NDArray[Any]
    x_test: NDArray[Any]
    y_test: NDArray[Any]
    owner_train: NDArray[Any] | None = None
    owner_test: NDArray[Any] | None = None


class Expected(NamedTuple):
    """The shape, the hash and the dtype that an array of a data set must have."""

    shape: tuple[int, ...]
    #: SHA-256 of the bytes in C order. None: the hashes of the source's files are checked, and the
    #: cache stores the array's hash when it first gets the array.
    sha256: str | None
    dtype: str = "uint8"


def expected_arrays(table: str) -> dict[str, Expected]:
    """Returns what the arrays of a data set must have. Each line of the table has an array's
    SHA-256, name, dtype and shape.

    >>> expected_arrays("cfff6ae4 x_test uint8 360x8x8")
    {'x_test': Expected(shape=(360, 8, 8), sha256='cfff6ae4', dtype='uint8')}
    """
    rows = (line.split() for line in table.strip().splitlines())
    return {
        name: Expected(tuple(map(int, shape.split("x"))), digest, dtype)
        for digest, name, dtype, shape in rows
    }


@dataclass(frozen=True, slots=True)
class Source:
    """A place from which a data set can be fetched."""

    name: str
    read: Read


@dataclass(frozen=True, slots=True)
class Recipe:
    """A data set that can be fetched: its sources, and the expected arrays.

    >>> def make(folder, progress):
    ...     return {"x_train": np.zeros((2, 3), np.uint8)}
    >>> arrays = {"x_train": Expected((2, 3), sha256=None)}
    >>> toy = Recipe("toy", "zeros", arrays, (Source("made", make),), ("none",), opens=np.load)
    >>> toy.check("made", make(None, None))
    """

    name: str
    summary: str
    arrays: Mapping[str, Expected]
    #: The sources, in the order in which they are tried.
    sources: tuple[Source, ...]
    #: The names of the classes, in their order.
    classes: tuple[str, ...]
    #: Reads a file or folder that the user gives. Raises: Unavailable.
    opens: Callable[[Path], Arrays]

    def check(self, source: str, arrays: Arrays) -> None:
        """Check that these are exactly the arrays of this data set."""
        for field, expected in self.arrays.items():
            array = arrays[field]
            if array.dtype != expected.dtype or array.shape != expected.shape:
                wanted = f"{expected.dtype}{list(expected.shape)}"
                found = f"{array.dtype}{list(array.shape)}, not {wanted}"
            elif expected.sha256 not in (None, sha256(array)):
                found = f"other values (their mean is {array.mean():.4f})"
            else:
                continue
            raise UserError(f"{source}: {field} does not match {self.name}: {found}")


def sha256(array: NDArray[Any]) -> str:
    """Returns the digest of an array's bytes in C order."""
    return hashlib.sha256(np.ascontiguousarray(array).data).hexdigest()
