"""Logs where a training's error arose in the user's code, once for each place."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from fluffle.base.errors import origin_of, own_traceback
from fluffle.base.user_frames import own_frames

_log = logging.getLogger(__name__)

#: A run shows the tracebacks of at most this many different places.
_MAX_PLACES = 3


@dataclass
class TracebackLog:
    """The errors of the user's code that this process has shown."""

    first: BaseException | None = None
    tracebacks: set[str] = field(default_factory=set)


_lock = threading.Lock()
_failures = TracebackLog()


@contextmanager
def noting_failures() -> Iterator[TracebackLog]:
    """Yields the failures that are shown inside this context. Earlier ones are shown again."""
    global _failures
    noted = _failures = TracebackLog()
    try:
        yield noted
    finally:
        _failures = TracebackLog()  # an error's frames hold models and data


def show_once(error: BaseException) -> None:
    """Log the traceback of the user's own frames, unless it was shown before. The log level debug
    shows all frames.
    """
    origin = origin_of(error)
    if origin is None:
        _log.debug("The error with all frames:", exc_info=error)
        return
    frames = "\n".join(own_frames(origin))
    with _lock:
        if frames in _failures.tracebacks or len(_failures.tracebacks) >= _MAX_PLACES:
            return
        _failures.tracebacks.add(frames)
        _failures.first = _failures.first or origin
    _log.warning("%s", own_traceback(error))
    _log.debug("The error with all frames:", exc_info=origin)
