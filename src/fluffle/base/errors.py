"""Common errors, suggestions for misspelt names, and texts of errors in user code."""

import difflib
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from fluffle.base.command_lines import install_command
from fluffle.base.user_frames import own_frames

#: How many causes of an error are searched for the user's code. Causes can form a circle.
_MAX_CAUSES = 20


class OneLine(BaseException):
    """An error that notebooks show as one line with its type and text. Of the traceback, they show
    only the user's own frames.
    """

    def _render_traceback_(self) -> list[str]:
        """IPython calls this to print the error."""
        frames = own_traceback(self.__cause__) if self.__cause__ else None
        return [*([frames] if frames else []), f"{type(self).__name__}: {self}"]


class UserError(OneLine, Exception):
    """An error that the user can fix. The error's text is one line with the cause and the remedy.

    The command line prints this text and exits with ``exit_code``.
    """

    exit_code = 2


class MayPass(UserError):
    """An error whose cause may disappear by itself, for example because a broker restarts. A
    supervisor can start the command again after this error.
    """

    exit_code = 75  # EX_TEMPFAIL of sysexits.h


@contextmanager
def requires_extra(extra: str, lack: str) -> Iterator[None]:
    """Inside this context, a failed import becomes a UserError that names the extra to install.

    lack: the beginning of the text. ``{}`` stands for the module that is missing.
    """
    try:
        yield
    except ImportError as error:
        said = f"{lack.format(error.name or 'a package')}: {install_command(extra)}"
        is_missing = isinstance(error, ModuleNotFoundError)  # otherwise it is broken, or too old
        raise UserError(said if is_missing else f"{said} ({error})") from error


#: The colour codes in Keras's error messages.
_COLOURS = re.compile(r"\x1b\[[0-9;]*m")


def printable(text: str, most: int) -> str:
    """Returns one line of at most ``most`` characters, safe in any file, terminal or message."""
    words = " ".join(_COLOURS.sub("", str.__getitem__(text, slice(2 * most))).split())
    return "".join(
        c if c.isprintable() else c.encode("unicode_escape").decode() for c in words[:most]
    )[:most]


def closest_name(name: str, known: Iterable[str]) -> str | None:
    """Returns the known name that is most similar to ``name``, ignoring case. Returns None if no
    known name is similar.

    Names with two swapped letters are preferred: ``adma`` becomes Adam, not AdaMax.
    """
    by_folded = {word.casefold(): word for word in known}
    close = difflib.get_close_matches(name.casefold(), list(by_folded))
    swapped = [word for word in close if sorted(word) == sorted(name.casefold())]
    return by_folded[(swapped or close)[0]] if close else None


def describe(error: BaseException, most: int = 2000) -> str:
    """Returns the type and text of an error; for a ``UserError``, only its text.

    User code may raise errors whose text is endless or empty, or whose text raises a further error
    when it is read.
    """
    text = "(Fluffle could not read the error's text)"
    with suppress(Exception, SystemExit, GeneratorExit):
        text = str(error)
    if not isinstance(error, UserError):
        text = f"{printable(type(error).__name__, 100)}: {printable(text, most)}"
    return printable(text, most)


def origin_of(error: BaseException) -> BaseException | None:
    """Returns the error, or the first of its causes, that has passed through the user's code. A
    ``UserError`` explains itself, so it is no origin.
    """
    others = (cause for cause in causes_of(error) if not isinstance(cause, UserError))
    return next(filter(own_frames, others), None)


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """Yields the error, its cause, the cause of that one, and so on."""
    for _ in range(_MAX_CAUSES):
        yield error
        if error.__cause__ is None:
            return
        error = error.__cause__


def own_traceback(error: BaseException) -> str | None:
    """Returns the user's own frames of the error's origin, and its text; None if there are none."""
    origin = origin_of(error)
    if origin is None:
        return None
    lines = ["An error in your code:"]
    for line in "".join(own_frames(origin)).splitlines():
        indent = len(line) - len(line.lstrip(" "))
        lines.append(" " * indent + printable(line, 300))
    return "\n".join([*lines, describe(origin, 500)])


def reraise_if_fatal(error: BaseException) -> BaseException:
    """Let the caller report this error of user code and continue; returns the error.

    ``SystemExit`` counts as an error, too. Raises: KeyboardInterrupt after Ctrl-C.
    """
    in_main = threading.current_thread() is threading.main_thread()
    if in_main and isinstance(error, KeyboardInterrupt):
        raise error
    return error
