"""Parses Python's source text safely in a process with threads."""

from __future__ import annotations

import gc
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

_LOCK = threading.RLock()


@contextmanager
def safe_parsing() -> Iterator[None]:
    """Inside this context, ``ast.parse`` and ``inspect.getsource`` may be called. They do not warn
    about the text.

    Python 3.11 counts the depth of a syntax tree in a variable that all threads share. If garbage
    is collected while the tree is built, another thread can run and parse, too. Then the first one
    raises a SystemError (CPython's issue 106905).
    """
    with _LOCK, warnings.catch_warnings(action="ignore", category=SyntaxWarning):
        warnings.simplefilter("ignore", DeprecationWarning)
        was_collecting = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if was_collecting:
                gc.enable()
