"""A process that trains sends no messages, so its slot reads its steps from a file."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from fluffle.base.threads import background_thread
from fluffle.worker.training.progress import track_progress

#: The process looks at its steps at this interval, in seconds.
_EVERY_S = 1.0


@contextmanager
def writing_steps(file: Path) -> Iterator[None]:
    """Inside this context, the file exists, and another thread writes this thread's step to it."""

    def write(done: threading.Event) -> None:
        written = 0
        while not done.wait(_EVERY_S):
            counter = work_progress.counter
            step = (counter() if counter else None) or 0
            if step != written:
                written = step
                with suppress(OSError):
                    file.write_text(str(step))

    with suppress(OSError):  # a full disk must not fail the training
        file.touch(0o600)
    with track_progress() as work_progress, background_thread(write, "steps"):
        yield


def steps_in(file: Path) -> int | None:
    """Returns the training's step, or None if no process has begun the training yet."""
    try:
        return int(file.read_text() or 0)
    except OSError:
        return None
