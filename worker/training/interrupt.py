"""Interrupts a training as soon as a given function returns True.

A compiled training cannot call this function itself. So a separate thread calls the function, and
notifies the training.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fluffle.base.threads import background_thread

#: The interval between the calls, in seconds.
ASK_S = 0.05


class TrainingStopped(Exception):
    """The training was stopped, because its update is no longer needed."""


@contextmanager
def poll_for_stop(
    stop: Callable[[], bool], strike: Callable[[], object]
) -> Iterator[threading.Event]:
    """Inside this context, a thread regularly calls the function ``stop``. As soon as ``stop``
    returns True, the thread sets the event, calls ``strike`` once and ends.
    """
    struck = threading.Event()

    def watch(over: threading.Event) -> None:
        while not over.wait(ASK_S):
            if stop():
                struck.set()
                strike()
                return

    with background_thread(watch, "watch"):
        yield struck
