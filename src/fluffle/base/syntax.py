"""Parses a user's source text without Python's warnings about it."""

import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

#: All threads share the filters of warnings.
_LOCK = threading.RLock()


@contextmanager
def safe_parsing() -> Iterator[None]:
    """Inside this context, ``ast.parse`` and ``inspect.getsource`` do not warn about the text."""
    with _LOCK, warnings.catch_warnings(action="ignore", category=SyntaxWarning):
        yield
