"""Remembers how each array was read from its file, and the names of the array's classes.

Before it trains, a run logs one line for each file: how the file was read. Within a command or a
run, the line is logged as soon as the file is read. But a script usually reads its files before it
calls ``fl.run``, and logging is still off then. In this case, the line is logged later, when the
task returns the examples.
"""

from __future__ import annotations

import logging
import weakref
import zlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from fluffle.worker.data.raw_table import Encoded

log = logging.getLogger(__name__)


class Origin(NamedTuple):
    """How a file was read to make an array, and the names of the array's classes."""

    #: The line that says how the array's file was read, or "" without a file.
    line: str = ""
    #: The classes' names, in the order of their numbers.
    classes: tuple[str, ...] = ()
    #: The names of the array's columns, in order.
    columns: tuple[str, ...] = ()
    #: The columns that have a unit in the file, such as "weight in kg", in alphabetical order.
    units: tuple[str, ...] = ()
    #: Whether the user listed the columns. Another file may then have other names for them.
    columns_are_listed: bool = False
    #: For an array of owners: the clients' names, in the order of their numbers.
    clients: tuple[str, ...] = ()
    #: Whether the line contains a warning.
    has_doubts: bool = False
    #: The columns for which rows of the file were left out, each with the number of rows.
    missing: tuple[tuple[str, int], ...] = ()
    #: For inputs that a reader has encoded: their table and its encoding.
    encoded: Encoded | None = None
    #: For inputs that are a table's columns without an encoding: their ``checksum_of``.
    checksum: int | None = None


#: The origin of each array that still exists, by the id of the array that owns the memory.
_of_array: dict[int, Origin] = {}
#: The largest number of lines that wait to be logged. Without this limit, the lines would fill the
#: memory of a long session that reads many files.
_MAX_WAITING = 8
#: Lines about files that have not been logged yet, in order, each with its level.
_waiting: dict[str, int] = {}
#: Lines that were logged since the last run ended.
_logged: set[str] = set()
_has_encoded = False


def note(origin: Origin, array: NDArray[Any]) -> None:
    """Record how an array was read from its file. If logging is on, log the line at once."""
    global _has_encoded
    _has_encoded |= origin.encoded is not None
    array = owner_of(array)
    if not any(origin) or not isinstance(array, np.ndarray):
        return
    if id(array) not in _of_array:
        weakref.finalize(array, _of_array.pop, id(array), None).atexit = False
    _of_array[id(array)] = origin
    if origin.line and origin.line not in _logged:
        _waiting[origin.line] = _level(origin)
        if len(_waiting) > _MAX_WAITING:
            del _waiting[next(iter(_waiting))]
        _tell({origin.line: _level(origin)})


def origin_of(array: object) -> Origin:
    """Returns how this array was read from its file. Parts of an array have the same origin."""
    return _of_array.get(id(owner_of(array)), Origin())


def checksum_of(array: NDArray[Any]) -> int:
    """Returns a number that shows whether the user's code has changed an array."""
    array = np.ascontiguousarray(array)
    # Readers return float32, and some other types have no buffer.
    return zlib.crc32(array.data) if array.dtype == np.float32 else -1


def any_is_encoded() -> bool:
    """Returns whether a reader has encoded a table in this process."""
    return _has_encoded


def tell_of(arrays: Iterable[object]) -> None:
    """Log how the files of these arrays were read. If these files are not known, do the same for
    every file that is not in the log yet.

    Arrays have no known file if the task has computed them, for example by scaling.
    """
    levels = {origin.line: _level(origin) for origin in map(origin_of, arrays) if origin.line}
    _tell(levels or dict(_waiting))


def forget_logged() -> None:
    """Forget what was logged, so that the next run logs again how files were read."""
    _logged.clear()


def _level(origin: Origin) -> int:
    return logging.WARNING if origin.has_doubts else logging.INFO


def _tell(levels: Mapping[str, int]) -> None:
    for line, level in levels.items():
        if not _is_heard(level):
            continue
        _waiting.pop(line, None)
        if line not in _logged:
            _logged.add(line)
            log.log(level, "%s", line)


def _is_heard(level: int) -> bool:
    """Returns whether a handler would get a line of this level."""
    if not log.isEnabledFor(level):
        return False
    handlers = [*logging.getLogger("fluffle").handlers, *logging.getLogger().handlers]
    return level == logging.INFO or any(type(h) is not logging.NullHandler for h in handlers)


def owner_of(array: Any) -> Any:
    """Returns the array that owns the memory, because views come from the same file."""
    while isinstance(array, np.ndarray) and isinstance(array.base, np.ndarray):
        array = array.base
    return array
