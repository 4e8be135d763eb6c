"""The child's program. It talks on stdin and stdout, because every launcher passes these on."""

import faulthandler
import io
import logging
import os
import queue
import signal
import sys
import threading
import time
from contextlib import closing, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

from fluffle.base.errors import describe
from fluffle.base.memory import trim_memory
from fluffle.schemas.codec import Buffer
from fluffle.site.training_process.framing import GREETING, frame_of, read_frame
from fluffle.site.training_process.protocol import (
    REQUESTS,
    ChildRequest,
    Failure,
    LogLine,
    ProgressSnapshot,
    Value,
)
from fluffle.site.training_process.request_handlers import RequestHandler
from fluffle.worker.training.progress import WorkProgress, track_progress

#: The time in seconds between two positions.
_POSITION_S = 1.0


class _Channel(logging.Handler):
    """Takes stdin and stdout away from the task, whose prints then go to stderr."""

    def __init__(self) -> None:
        super().__init__()
        self._reading = os.dup(0)
        self._writing = os.dup(1)
        self._nothing = os.open(os.devnull, os.O_RDWR)
        self._sending = threading.Lock()
        self._is_forked = False
        os.dup2(self._nothing, 0)
        os.dup2(2, 1)
        os.register_at_fork(after_in_child=self._detach)

    def _detach(self) -> None:
        """A loader's process must neither write into a frame nor keep the pipes open."""
        self._is_forked = True
        for descriptor in (self._reading, self._writing):
            os.dup2(self._nothing, descriptor)

    def fill(self, buffer: memoryview) -> None:
        """Raises: EOFError if the service has closed the pipe."""
        while buffer:
            count = os.readv(self._reading, [buffer])
            if not count:
                raise EOFError
            buffer = buffer[count:]

    def send(self, pieces: list[Buffer]) -> None:
        """For any thread. If the service has gone, ``fill`` notices it."""
        with self._sending, suppress(BrokenPipeError):
            for piece in pieces:
                rest = memoryview(piece)
                while rest:
                    rest = rest[os.write(self._writing, rest) :]

    def emit(self, record: logging.LogRecord) -> None:
        # The name of a file may have bytes that are no text.
        text = self.format(record).encode(errors="backslashreplace").decode()
        if self._is_forked:
            print(text, file=sys.stderr)
            return
        limits = {key: vars(record).get(key) for key in ("kind", "every_s")}
        self.send(frame_of(LogLine(level=record.levelno, text=text, **limits)))


class _Server:
    """The main thread computes. One more thread receives, and one tells where the work stands."""

    def __init__(self, channel: _Channel, work_progress: WorkProgress) -> None:
        self._channel = channel
        self._work_progress = work_progress
        self._requests: queue.Queue[ChildRequest[Any] | None] = queue.Queue()
        self._is_busy = False

    def serve(self, computation: RequestHandler) -> None:
        for work in (self._receive, self._tell_positions):
            threading.Thread(target=work, daemon=True).start()
        while self._answer(computation):
            trim_memory()  # the service now needs memory for the update

    def _answer(self, computation: RequestHandler) -> bool:
        """Returns False at the end. Returning frees the arrays of the reply."""
        request = self._requests.get()
        if request is None:
            return False
        self._is_busy = True
        reply = computation.ask(request)
        del request  # its weights go before the service gets a copy of the trained ones
        self._is_busy = False
        self._channel.send(_frame_or_failure(reply))
        return True

    def _receive(self) -> None:
        try:
            with suppress(EOFError):
                while True:
                    self._requests.put(read_frame(self._channel.fill, REQUESTS))
        finally:
            if self._is_busy:
                os._exit(1)  # nobody waits for the result
            self._requests.put(None)

    def _tell_positions(self) -> None:
        work_progress = self._work_progress
        while True:
            time.sleep(_POSITION_S)
            if self._is_busy:
                counter = work_progress.counter
                loop, step = (id(counter), counter()) if counter else (0, 0)
                position = ProgressSnapshot(
                    beats=work_progress.beats, loop=loop, step=step, places=work_progress.places()
                )
                self._channel.send(frame_of(position))


def _frame_or_failure(reply: Value) -> list[Buffer]:
    try:
        return frame_of(reply)
    except ValueError as error:
        text = f"the training process cannot return its result: {describe(error)}"
        return frame_of(Failure(kind=type(error).__name__, text=text))


def _main() -> None:
    channel = _Channel()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    faulthandler.enable(all_threads=False)  # after a crash, the site's log names the line
    # A supervisor may signal all processes of a site, which then wants to finish its training.
    signal.signal(signal.SIGTERM, lambda *_: None)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    with suppress(OSError):  # if memory runs out, Linux should end this process, not the service
        Path("/proc/self/oom_score_adj").write_text("1000")
    logger = logging.getLogger("fluffle")
    logger.addHandler(channel)
    logger.propagate = False
    channel.send([GREETING, version("fluffle").encode(), b"\n"])
    with track_progress() as work_progress, closing(RequestHandler()) as computation:
        _Server(channel, work_progress).serve(computation)


if __name__ == "__main__":
    _main()
