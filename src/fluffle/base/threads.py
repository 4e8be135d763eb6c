"""Runs a function in a thread for as long as a ``with`` block lasts."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def background_thread(work: Callable[[threading.Event], object], name: str) -> Iterator[None]:
    """The end of the block sets the event that ``work`` has got, and waits for it to return."""
    done = threading.Event()
    thread = threading.Thread(target=work, args=(done,), name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
