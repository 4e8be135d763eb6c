"""Lets a thread show other threads that its work moves.

A site or a slot gives its thread a ``Pulse``. The engines count their steps with ``counting``.
In a thread without a pulse, as under the virtual clock, nobody reads these counts.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import TypeVar

T = TypeVar("T")


class Stretch(Enum):
    """A part of a client's work. The value completes the words "while it"."""

    LOADING = "loads the task and the data"
    DOWNLOAD = "waits for the weights"
    MEASURING_GLOBAL = "measures the global model"
    TRAINING = "trains"
    MEASURING_LOCAL = "measures the trained model"
    ENCODING = "makes the update"
    UPLOAD = "sends the answer"

    @property
    def is_transfer(self) -> bool:
        """Whether this part waits for the broker, and not for a computation."""
        return self in (Stretch.DOWNLOAD, Stretch.UPLOAD)


class Steps:
    """Counts the steps of a loop that runs in Python."""

    def __init__(self) -> None:
        self._begun = 0

    def of(self, batches: Iterable[T]) -> Iterator[T]:
        """Yields these batches, and counts each as a step."""
        for batch in batches:
            self._begun += 1
            yield batch

    def __call__(self) -> int:
        """Returns how many steps have begun."""
        return self._begun


#: Any thread may call such a function. It returns how many steps of a loop have begun, or None
#: while the loop waits for the end of another slot's training.
Counter = Callable[[], int | None]
C = TypeVar("C", bound=Counter)


class Pulse:
    """Where the work of one thread stands. Only this thread changes the object."""

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self.stretch = Stretch.LOADING
        #: Grows with all progress other than steps and bytes.
        self.beats = 0
        #: None outside a loop whose steps are counted.
        self.counter: Counter | None = None
        self.has_trained = False


class _ThisThread(threading.local):
    pulse: Pulse | None = None


_this_thread = _ThisThread()


@contextmanager
def beating() -> Iterator[Pulse]:
    """Inside this context, this thread has a new pulse."""
    before = _this_thread.pulse
    pulse = _this_thread.pulse = Pulse()
    try:
        yield pulse
    finally:
        _this_thread.pulse = before


def is_watched() -> bool:
    """Returns whether this thread has a pulse."""
    return _this_thread.pulse is not None


def beat() -> None:
    """Note that this thread's work has moved."""
    if pulse := _this_thread.pulse:
        pulse.beats += 1


def begin(stretch: Stretch) -> None:
    """Note that the next part of this thread's work begins."""
    if pulse := _this_thread.pulse:
        pulse.stretch = stretch
        pulse.has_trained |= stretch is Stretch.TRAINING
        pulse.beats += 1


@contextmanager
def counting(counter: C) -> Iterator[C]:
    """Use this context around a loop of steps. Leave out what may take much longer than a step."""
    pulse = _this_thread.pulse or Pulse()
    before = pulse.counter
    pulse.counter = counter
    pulse.beats += 1
    try:
        yield counter
    finally:
        pulse.counter = before
        pulse.beats += 1
