"""Lets a display make way when the user's code calls ``breakpoint()``."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def before_breakpoints(prepare: Callable[[], None]) -> Iterator[None]:
    """Inside this context, ``breakpoint()`` calls ``prepare`` before it starts the debugger."""
    earlier = sys.breakpointhook

    def hook(*arguments: Any, **options: Any) -> Any:
        debugger = os.environ.get("PYTHONBREAKPOINT")
        if debugger != "0":
            prepare()
        if earlier is not sys.__breakpointhook__ or debugger or arguments or options:
            return earlier(*arguments, **options)
        import pdb

        # Python's own hook would stop in this function, not in the user's.
        return pdb.Pdb().set_trace(sys._getframe(1))

    sys.breakpointhook = hook
    try:
        yield
    finally:
        sys.breakpointhook = earlier
