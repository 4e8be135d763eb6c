"""Passes on what a child prints. The child never gets the site's terminal or log file itself."""

import codecs
import re
import sys
import threading
from contextlib import suppress
from typing import IO

from fluffle.base.errors import printable

#: Commands for a terminal, and control characters other than tabs and the ends of lines.
_CONTROLS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ud800-\udfff]")
_TAIL = 700


def strip_control_chars(text: str) -> str:
    """Returns a child's text without the characters that could control a terminal."""
    return _CONTROLS.sub("", text)


class OutputRelay:
    """Copies a pipe to stderr in a thread, and remembers the end."""

    def __init__(self, pipe: IO[bytes]) -> None:
        self._tail = ""
        self._thread = threading.Thread(target=self._copy, args=(pipe,), name="output", daemon=True)
        self._thread.start()

    def show(self, text: str) -> None:
        """Write this text to stderr."""
        text = strip_control_chars(text)
        self._tail = (self._tail + text)[-_TAIL:]
        with suppress(OSError, ValueError):  # a closed stderr must not block the child
            print(text, end="", file=sys.stderr, flush=True)

    def last_words(self) -> str:
        """Returns the end of the output as one line. Call this after the child has ended."""
        self._thread.join(1.0)
        return printable(self._tail, _TAIL)

    def _copy(self, pipe: IO[bytes]) -> None:
        with pipe:
            for text in codecs.iterdecode(iter(lambda: pipe.read(4096), b""), "utf-8", "replace"):
                self.show(text)
