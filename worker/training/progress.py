"""Lets a thread show other threads that its work moves.

A site or a slot gives its thread a ``WorkProgress``. The engines count their steps with
``count_steps``.
In a thread without one, as under the virtual clock, nobody reads these counts.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial

from fluffle.base.user_frames import own_places


class WorkPhase(Enum):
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
        return self in (WorkPhase.DOWNLOAD, WorkPhase.UPLOAD)


class Steps:
    """Counts the steps of a loop that runs in Python."""

    def __init__(self) -> None:
        self._begun = 0

    def of[T](self, batches: Iterable[T]) -> Iterator[T]:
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


class WorkProgress:
    """Where the work of one thread stands. Only this thread changes the object."""

    def __init__(self) -> None:
        #: Returns the lines of the user's code at which the work stands. For any thread.
        self.places: Callable[[], list[list[str]]] = partial(own_places, threading.get_ident())
        self.phase = WorkPhase.LOADING
        #: Grows with all progress other than steps and bytes.
        self.beats = 0
        #: None outside a loop whose steps are counted.
        self.counter: Counter | None = None
        self.has_trained = False
        self.is_given_up = False


class _ThisThread(threading.local):
    progress: WorkProgress | None = None


_this_thread = _ThisThread()


@contextmanager
def track_progress() -> Iterator[WorkProgress]:
    """Inside this context, this thread has a new ``WorkProgress``."""
    before = _this_thread.progress
    progress = _this_thread.progress = WorkProgress()
    try:
        yield progress
    finally:
        _this_thread.progress = before


def is_watched() -> bool:
    """Returns whether this thread has a ``WorkProgress``."""
    return _this_thread.progress is not None


def beat() -> None:
    """Note that this thread's work has moved."""
    if progress := _this_thread.progress:
        progress.beats += 1


def begin_phase(phase: WorkPhase) -> None:
    """Note that the next part of this thread's work begins."""
    if progress := _this_thread.progress:
        progress.phase = phase
        progress.has_trained |= phase is WorkPhase.TRAINING
        progress.beats += 1


def give_up_work() -> None:
    """Note that this thread's work will bring no update, although cleaning up may take a while."""
    if progress := _this_thread.progress:
        progress.is_given_up = True


@contextmanager
def count_steps[C: Counter](counter: C) -> Iterator[C]:
    """Use this context around a loop of steps. Leave out what may take much longer than a step."""
    progress = _this_thread.progress or WorkProgress()
    before = progress.counter
    progress.counter = counter
    progress.beats += 1
    try:
        yield counter
    finally:
        progress.counter = before
        progress.beats += 1


@contextmanager
def meanwhile(phase: WorkPhase) -> Iterator[None]:
    """Use this context around a part of the work that interrupts another part."""
    before = (_this_thread.progress or WorkProgress()).phase
    begin_phase(phase)
    try:
        yield
    finally:
        begin_phase(before)


class RemoteProgress:
    """Shows the progress of another process as that of this thread."""

    def __init__(self, progress: WorkProgress) -> None:
        self._progress = progress
        self._beats: int | None = None
        self._loop = 0
        self._step: int | None = 0

    def show(self, beats: int, loop: int, step: int | None, places: list[list[str]]) -> None:
        """loop: identifies the other process's counter; 0 if it has none."""
        self._step = step
        self._progress.places = lambda: places
        self._progress.beats += self._beats not in (None, beats)
        self._beats = beats
        if loop != self._loop:
            self._loop = loop
            self._progress.counter = (lambda: self._step) if loop else None


@contextmanager
def mirroring() -> Iterator[RemoteProgress]:
    """Use this context while this thread waits for the work of another process."""
    progress = _this_thread.progress or WorkProgress()
    before = progress.places, progress.counter
    try:
        yield RemoteProgress(progress)
    finally:
        progress.places, progress.counter = before
        progress.beats += 1
