"""Logs the lines that say how readers have understood files, once in each run.

A script usually reads its files before it calls ``fl.run``, and logging is still off then. Such a
line waits until the task returns its examples.
"""

import logging
from collections.abc import Mapping

from fluffle.worker.data.description import Description
from fluffle.worker.data.reading_context import lacks_files

log = logging.getLogger(__name__)

#: Without this limit, a long session that reads many files would fill the memory.
_MAX_WAITING = 8
#: The level of each line that no handler has got yet.
_waiting: dict[str, int] = {}
_logged: set[str] = set()


def announce(description: Description) -> None:
    """Log the lines of new data, at once if logging is on."""
    lines = _lines_of(description)
    _waiting.update(lines)
    for line in [*_waiting][:-_MAX_WAITING]:
        _waiting.pop(line, None)
    _log(lines)


def log_lines(description: Description | None = None) -> None:
    """Log the lines of a task's examples. If their file is not known, log all that wait."""
    if description is None or not description.line:
        _log(dict(_waiting))
    if description is not None:
        _log(_lines_of(description))


def drop_waiting() -> None:
    """Keep the lines that a failed run has not reached out of the next run. Warnings stay."""
    for line, level in [*_waiting.items()]:
        if level <= logging.INFO:
            _waiting.pop(line, None)


def forget_logged() -> None:
    """Let the next run log the same lines again."""
    _logged.clear()


def _log(levels: Mapping[str, int]) -> None:
    for line, level in levels.items():
        if line not in _logged and _has_handler_for(level):
            _logged.add(line)
            log.log(level, "%s", line)
        if line in _logged:
            _waiting.pop(line, None)


def _lines_of(description: Description) -> dict[str, int]:
    if lacks_files():  # the rows are made up
        return {}
    levels = {
        description.line: logging.WARNING if description.has_doubts else logging.INFO,
        description.division.line: logging.WARNING if description.division.doubts else logging.INFO,
    }
    return {line: level for line, level in levels.items() if line}


def _has_handler_for(level: int) -> bool:
    """Returns whether a handler would get a line of this level."""
    if not log.isEnabledFor(level):
        return False
    handlers = [*logging.getLogger("fluffle").handlers, *logging.getLogger().handlers]
    return level == logging.INFO or any(type(h) is not logging.NullHandler for h in handlers)
