"""Ends a worker. The worker still sends the results of finished trainings, but waits for the broker
only for a limited time.

    at work ──stop──> leaving ──the broker has confirmed all messages──> left
                         └─ not confirmed after LEAVE_S: log it, disconnect ─> left

The broker may be away or out of memory, or its queue may be full. If the worker disconnects, only
its work is lost. An unacked turn returns to the broker, and the next worker sends an update with
the same id. The aggregator counts only one of the two updates.
"""

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod

from fluffle.broker import Closed, Envelope, WorkerPort
from fluffle.worker.training.pulse import Stretch, begin

_log = logging.getLogger(__name__)

#: The time in seconds to wait for the broker's confirms after ``stop``.
LEAVE_S = 10.0


class Shutdown:
    """Sends the messages of a worker's threads. After ``stop``, the object still sends messages for
    a short time. The code uses no lock, because a signal handler may call ``stop`` at any time.
    """

    def __init__(self, port: WorkerPort, what: str = "update") -> None:
        """what: the log's word for the messages that this object sends."""
        self.told = threading.Event()
        self._port = port
        self._what = what
        self._unconfirmed: set[object] = set()
        self._gave_up = False

    def stop(self) -> None:
        """Tell the worker's threads to stop. Any thread or signal handler may call this method."""
        self.told.set()
        self._limit(frozenset(self._unconfirmed))

    def submit(self, envelope: Envelope) -> None:
        """Send a message and wait until the broker has confirmed it.

        Raises: MessageTooLarge, Closed. If the worker stops and the broker does not confirm the
        message in time, the error is also ``Closed``.
        """
        begin(Stretch.UPLOAD)
        this = object()
        self._unconfirmed.add(this)
        if self.told.is_set():
            self._limit(frozenset((this,)))
        try:
            self._port.submit(envelope)
        finally:
            self._unconfirmed.discard(this)

    def _limit(self, these: frozenset[object]) -> None:
        if these:
            timer = threading.Timer(LEAVE_S, self._give_up, (these,))
            timer.daemon = True
            timer.start()

    def _give_up(self, these: frozenset[object]) -> None:
        if these & self._unconfirmed and not self._gave_up:
            self._gave_up = True
            _log.warning(f"stopped before the broker confirmed the last {self._what}")
            self._port.close()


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
