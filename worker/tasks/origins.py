"""Remembers how each array was read from its file, and the names of the array's classes.

Before it trains, a run logs one line for each file: how the file was read. Within a command or a
run, the line is logged as soon as the file is read. But a script usually reads its files before it
calls ``fl.run``, and logging is still off then. In this case, the line is logged later, when the
task returns the examples.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

log = logging.getLogger(__name__)


class Origin(NamedTuple):
    """How a file was read to make an array, and the names of the array's classes."""

    #: The line that says how the array's file was read, or "" without a file.
    line: str = ""
    #: The classes' names, in the order of their numbers.
    classes: tuple[str, ...] = ()
    #: The names of the array's columns, in order. () if the user chose the columns.
    columns: tuple[str, ...] = ()
    #: The columns that have a unit in the file, such as "weight in kg", in alphabetical order.
    units: tuple[str, ...] = ()


#: The origin of each array that still exists, by the id of the array that owns the memory.
_of_array: dict[int, Origin] = {}
#: The largest number of lines that wait to be logged. Without this limit, the lines would fill the
#: memory of a long session that reads many files.
_MAX_WAITING = 8
#: Lines about files that have not been logged yet, in order.
_waiting: dict[str, None] = {}
#: Lines that were logged since the last run ended.
_logged: set[str] = set()


def note(origin: Origin, array: NDArray[Any]) -> None:
    """Record how an array was read from its file. If logging is on, log the line at once."""
    array = _owner(array)
    if not any(origin) or not isinstance(array, np.ndarray):
        return
    if id(array) not in _of_array:
        weakref.finalize(array, _of_array.pop, id(array), None).atexit = False
    _of_array[id(array)] = origin
    if origin.line and origin.line not in _logged:
        _waiting[origin.line] = None
        if len(_waiting) > _MAX_WAITING:
            del _waiting[next(iter(_waiting))]
        _tell([origin.line])


def origin_of(array: object) -> Origin:
    """Returns how this array was read from its file. Parts of an array have the same origin."""
    return _of_array.get(id(_owner(array)), Origin())


def tell_of(arrays: Iterable[object]) -> None:
    """Log how the files of these arrays were read. If these files are not known, do the same for
    every file that is not in the log yet.

    Arrays have no known file if the task has computed them, for example by scaling.
    """
    lines = [origin.line for origin in map(origin_of, arrays) if origin.line]
    _tell(lines or [*_waiting])


def forget_logged() -> None:
    """Forget what was logged, so that the next run logs again how files were read."""
    _logged.clear()


def _tell(lines: Iterable[str]) -> None:
    if not log.isEnabledFor(logging.INFO):
        return
    for line in lines:
        _waiting.pop(line, None)
        if line not in _logged:
            _logged.add(line)
            log.info("%s", line)


def _owner(array: Any) -> Any:
    """Returns the array that owns the memory, because views come from the same file."""
    while isinstance(array, np.ndarray) and isinstance(array.base, np.ndarray):
        array = array.base
    return array
