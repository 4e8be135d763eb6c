"""Makes large imports faster."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Inside this context, Python does not search for unreachable objects. An import makes a
    million objects and hardly any garbage, so each search would take long and find nothing.
    """
    was_on = gc.isenabled()
    freezes = gc.get_freeze_count() > 0
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # later searches skip what was imported
        if not freezes:  # somebody's own objects may become unreachable later
            gc.unfreeze()
        if was_on:
            gc.enable()
