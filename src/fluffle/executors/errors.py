"""What can go wrong in another process, in a form that the run's process can use."""

import pickle
import traceback
from concurrent.futures import BrokenExecutor
from contextlib import suppress
from typing import Any

from fluffle.base.errors import UserError, origin_of
from fluffle.base.user_frames import keep_own_frames, own_frames


class Broken(UserError, BrokenExecutor):
    """The executor cannot do its work. This ends the run, because no client is to blame."""


class Crashed(Broken):
    """One call has ended each process that took it. Other calls may still work."""

    def __init__(self, what: str, remedy: str = "") -> None:
        super().__init__(f"{what}. {remedy}" if remedy else what)
        self.what = what


class Lost(Broken):
    """The connection to the other processes has ended. The work itself is not to blame."""


class AtBreakpoint(Exception):
    """A function has called ``breakpoint()`` in a process without a terminal."""


class RemoteTraceback(Exception):
    """The cause of an error from another process. Its text is the traceback in that process."""


def reduce_error(error: BaseException) -> tuple[Any, ...]:
    """Returns how to pickle any error, so that its name, its text and its traceback arrive."""
    text = "(Fluffle could not read the error's text)"
    pickled = None
    with suppress(Exception):
        text = str(error)
        whole = pickle.dumps(error)
        if str(pickle.loads(whole)) == text:  # not so if __init__ has its own arguments
            pickled = whole
    lines = "".join(traceback.format_exception(error))
    origin = origin_of(error)
    cause = None if origin is error else origin
    described = (pickled, type(error).__name__, isinstance(error, UserError), text)
    return _rebuild_error, (*described, lines, own_frames(error), cause)


def _rebuild_error(
    pickled: bytes | None,
    name: str,
    is_users: bool,
    text: str,
    lines: str,
    frames: list[str],
    cause: BaseException | None,
) -> BaseException:
    error: BaseException = type(name, (UserError if is_users else Exception,), {})(text)
    if pickled is not None:
        with suppress(Exception):  # this process may lack the error's class
            error = pickle.loads(pickled)
    keep_own_frames(error, frames)
    error.__cause__ = cause or RemoteTraceback(f"\n{lines}")
    return error
