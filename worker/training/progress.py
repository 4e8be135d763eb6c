"""Lets a thread show other threads that its work moves.

A site or a slot gives its thread a ``Pulse``. The engines count their steps with ``counting``.
In a thread without a pulse, as under the virtual clock, nobody reads these counts.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial
from typing import TypeVar

from fluffle.base.user_frames import own_places

T = TypeVar("T")


class Stretch(Enum):
    """A part of a client's work. The value completes the words "while it"."""

    HUB = "fetches models of the hub"
    QUEUE = "waits for its job"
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
        #: Returns the lines of the user's code at which the work stands. For any thread.
        self.places: Callable[[], list[list[str]]] = partial(own_places, threading.get_ident())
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


@contextmanager
def meanwhile(stretch: Stretch) -> Iterator[None]:
    """Use this context around a part of the work that interrupts another part."""
    before = (_this_thread.pulse or Pulse()).stretch
    begin(stretch)
    try:
        yield
    finally:
        begin(before)


class Mirror:
    """Gives this thread's pulse the values of a pulse in another process."""

    def __init__(self, pulse: Pulse) -> None:
        self._pulse = pulse
        self._beats: int | None = None
        self._loop = 0
        self._step: int | None = 0

    def show(self, beats: int, loop: int, step: int | None, places: list[list[str]]) -> None:
        """loop: identifies the other pulse's counter; 0 if it has none."""
        self._step = step
        self._pulse.places = lambda: places
        self._pulse.beats += self._beats not in (None, beats)
        self._beats = beats
        if loop != self._loop:
            self._loop = loop
            self._pulse.counter = (lambda: self._step) if loop else None


@contextmanager
def mirroring() -> Iterator[Mirror]:
    """Use this context while this thread waits for the work of another process."""
    pulse = _this_thread.pulse or Pulse()
    before = pulse.places, pulse.counter
    try:
        yield Mirror(pulse)
    finally:
        pulse.places, pulse.counter = before
        pulse.beats += 1
