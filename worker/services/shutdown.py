"""Ends a worker. The worker still sends the results of finished trainings, but waits for the broker
only for a limited time.

    at work ──stop──> leaving ──the broker has confirmed all messages──> left
                         └─ no confirm for too long: log it, disconnect ─> left

The broker may be away or out of memory, or its queue may be full. If the worker disconnects, only
its work is lost. An unacked turn returns to the broker, and the next worker sends an update with
the same id. The aggregator counts only one of the two updates. Nobody else can train for a
site, so its upload goes on while it progresses.
"""

import logging
import threading
import time
from abc import ABC, abstractmethod

from fluffle.broker import Closed, Envelope, WorkerPort
from fluffle.broker.parts import PART_BYTES
from fluffle.worker.training.progress import WorkPhase, begin_phase

_log = logging.getLogger(__name__)

#: The time in seconds to wait for the broker's confirms after ``stop``.
LEAVE_S = 10.0
#: The broker confirms only a whole message or part. Each gets the time that it needs at this speed.
_SLOWEST_BYTES_A_SECOND = 10_000
#: After so many seconds, even an upload that progresses is given up.
_LONGEST_S = 3600.0
_LOOK_S = 0.1


class Shutdown:
    """Sends the messages of a worker's threads. After ``stop``, the object still sends messages for
    a limited time. The code uses no lock, because a signal handler may call ``stop`` at any time.
    """

    def __init__(self, port: WorkerPort, what: str = "update", has_turns: bool = False) -> None:
        """what: the log's word for the messages that this object sends.
        has_turns: another worker can repeat the work, so an upload gets only ``LEAVE_S``.
        """
        self.told = threading.Event()
        self._port = port
        self._what = what
        self._has_turns = has_turns
        #: The size of each message that waits for its confirm.
        self._unconfirmed: dict[object, int] = {}
        self._gave_up = False

    def stop(self) -> None:
        """Tell the worker's threads to stop. Any thread or signal handler may call this method."""
        self.told.set()
        for message, size in self._unconfirmed.copy().items():
            self._limit(message, size)

    def submit(self, envelope: Envelope) -> None:
        """Send a message and wait until the broker has confirmed it.

        Raises: MessageTooLarge, Closed. If the worker stops and the broker does not confirm the
        message in time, the error is also ``Closed``.
        """
        begin_phase(WorkPhase.UPLOAD)
        this = object()
        self._unconfirmed[this] = envelope.size
        if self.told.is_set():
            self._limit(this, envelope.size)
        try:
            self._port.submit(envelope)
        finally:
            del self._unconfirmed[this]

    def _limit(self, message: object, size: int) -> None:
        timer = threading.Timer(LEAVE_S, self._give_up, (message, size))
        timer.daemon = True
        timer.start()

    def _give_up(self, message: object, size: int) -> None:
        if not self._has_turns:
            self._wait_for_upload(message, size)
        if message in self._unconfirmed and not self._gave_up:
            self._gave_up = True
            _log.warning(f"stopped before the broker confirmed the last {self._what}")
            self._port.close()

    def _wait_for_upload(self, message: object, size: int) -> None:
        """Returns when the message is confirmed, has stalled, or has taken too long."""
        began = moved_at = time.monotonic()
        furthest = 0
        while message in self._unconfirmed:
            now = time.monotonic()
            progress = self._port.progress()
            if progress and progress.activity == "uploading":  # the message travels in parts
                size = min(size, PART_BYTES)
                if progress.furthest > furthest:
                    furthest = progress.furthest
                    moved_at = now
            if now - moved_at > size / _SLOWEST_BYTES_A_SECOND or now - began > _LONGEST_S:
                return
            time.sleep(_LOOK_S)


class Service(ABC):
    """The common part of worker, site and evaluator: they watch the models that arrive, until the
    run ends or ``stop`` is called.
    """

    _shutdown: Shutdown

    def stop(self) -> None:
        """Finish the work in progress, send its results, and stop. Any thread or signal handler may
        call this method.
        """
        self._shutdown.stop()

    def run(self) -> None:
        """Work until the run ends or ``stop`` is called. Raises: UserError, Closed."""
        try:
            self._watch_models()
        except Closed:
            if not self._shutdown.told.is_set():
                raise

    @abstractmethod
    def _watch_models(self) -> None:
        """Handle each model that arrives, until the run ends."""
