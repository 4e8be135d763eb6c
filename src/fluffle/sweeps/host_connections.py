"""Passes a sweep's runs to the workers of its hosts, as ``run_queue`` decides."""

import logging
import secrets
import socket
import tarfile
import threading
import time
from collections import defaultdict
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge

from pydantic import ValidationError

from fluffle.aggregator.ledger.host_rentals import WorkerTally
from fluffle.base.errors import printable
from fluffle.base.logs import WarnOnce
from fluffle.executors.interface import resolve_future
from fluffle.sweeps.archives import MAX_ARCHIVE_BYTES, check_is_plain
from fluffle.sweeps.host_worker import ACCESS, Hello, Reply
from fluffle.sweeps.run_execution import RunOutcome
from fluffle.sweeps.run_queue import Attempt, RunQueue, Stretch

_log = logging.getLogger(__name__)

_LOOK_S = 0.2
#: If a host does not report the end of a worker within so many seconds after the end of its
#: connection, only the connection was lost.
_REPORT_S = 5.0
_MAX_JSON_BYTES = 2**28
_LOST = (OSError, EOFError)


class HostConnections:
    """Listens on the loopback interface. Each worker gets a thread. This is a ``Service``."""

    authority = None
    secrets = ()

    def __init__(self) -> None:
        self._key = secrets.token_hex(32)
        self._server = socket.create_server(("127.0.0.1", 0))
        self._server.settimeout(_LOOK_S)
        self.address: tuple[str, int] = self._server.getsockname()
        #: Guards all that follows.
        self._changed = threading.Condition()
        self._queue = RunQueue()
        #: The request, the folder and the result of each stretch that has not ended.
        self._calls: dict[Stretch, tuple[bytes, bytes, Future[RunOutcome]]] = {}
        #: By worker: how its process has ended since it took its last stretch.
        self._endings: dict[str, str] = {}
        self.tallies: defaultdict[str, WorkerTally] = defaultdict(WorkerTally)
        self._warn = WarnOnce(_log)
        #: Why no more runs are done.
        self._error: BaseException | None = None
        threading.Thread(target=self._accept, name="sweep", daemon=True).start()

    @property
    def places(self) -> int:
        """How many runs keep the workers busy, although some wait for a certain worker."""
        with self._changed:
            workers = len(self._queue.connected)
            held = sum(bool(one.attempts or one.last_crash) for one in self._queue.waiting)
            return workers + min(held, workers)

    def variables_at(self, port: int) -> dict[str, str]:
        """As ``Service.variables_at``."""
        return {ACCESS: f"{port}:{self._key}"}

    def submit(self, name: str, request: bytes, folder: bytes) -> Future[RunOutcome]:
        """name: the run's."""
        future: Future[RunOutcome] = Future()
        with self._changed:
            self._queue.waiting.append(stretch := Stretch(name))
            self._calls[stretch] = request, folder, future
            self._settle()
        return future

    def expect(self, workers: Mapping[str, float]) -> None:
        """workers: as in ``RunQueue.expect``."""
        with self._changed:
            self._queue.expect(workers, time.monotonic())
            self._settle()
            for takers in map(self._queue.takers, self._queue.waiting):
                if takers and self._queue.connected and all(map(workers.get, takers)):
                    self._warn(
                        f"A run that has failed on the other workers waits a while for "
                        f"{min(takers)}. If its host is gone, remove it from the file of hosts."
                    )

    def on_end(self, worker: str, cause: str) -> None:
        """Take a host's report that the process of a worker has ended."""
        with self._changed:
            self._endings[worker] = cause
            self._changed.notify_all()

    def close(self, error: BaseException) -> None:
        """Let all runs that wait, now or later, fail with this error."""
        with self._changed:
            self._error = self._error or error
            self._settle()

    def _settle(self) -> None:
        """End the stretches that no worker will take, and wake the workers for the others."""
        for stretch, best, blames in self._queue.settle(time.monotonic()):
            self.tallies[best.worker].updates += best.errors.trainings - len(best.errors.failures)
            self.tallies[best.worker].train_s += best.seconds
            for worker, _, error in blames:
                self.tallies[worker].fail(error := printable(error, 600))
                self._warn(f"{worker} has failed where a retry succeeded: {error}")
            resolve_future(self._calls.pop(stretch)[2], best.outcome, None)
        while self._error is not None and self._queue.waiting:
            resolve_future(self._calls.pop(self._queue.waiting.pop())[2], None, self._error)
        self._changed.notify_all()

    def _accept(self) -> None:
        with self._server:
            while self._error is None:
                with suppress(OSError):  # nobody has come in time
                    peer = self._server.accept()[0]
                    peer.setblocking(True)
                    connection = Connection(peer.detach())
                    threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: Connection) -> None:
        with connection, suppress(AuthenticationError, ValidationError, *_LOST):
            deliver_challenge(connection, self._key.encode())
            answer_challenge(connection, self._key.encode())
            hello = Hello.model_validate_json(connection.recv_bytes(_MAX_JSON_BYTES))
            worker = printable(hello.name, 200)
            with self._changed:
                self._queue.join(worker, hello.memory)
            try:
                while stretch := self._next_for(worker, connection):
                    if not self._do(stretch, worker, connection):
                        return
            finally:
                with self._changed:
                    self._queue.connected.remove(worker)
                    self._settle()

    def _next_for(self, worker: str, connection: Connection) -> Stretch | None:
        """Returns None at the end. An idle worker sends nothing, unless it hangs up."""
        with self._changed:
            while self._error is None and not connection.poll():
                if stretch := self._queue.take(worker, time.monotonic()):
                    self._endings.pop(worker, None)
                    return stretch
                self._changed.wait(_LOOK_S)
        return None

    def _do(self, stretch: Stretch, worker: str, connection: Connection) -> bool:
        """Returns whether the worker can take another run."""
        try:
            for part in self._calls[stretch][:2]:
                connection.send_bytes(part)
            began = time.monotonic()
            reply = Reply.model_validate_json(connection.recv_bytes(_MAX_JSON_BYTES))
            seconds = time.monotonic() - began
            folder = connection.recv_bytes(MAX_ARCHIVE_BYTES) or None
            if folder is not None:
                check_is_plain(folder)
        except (ValidationError, tarfile.TarError, *_LOST) as error:
            if not isinstance(error, _LOST):
                self.on_end(worker, f"its reply was refused: {printable(str(error), 200)}")
            connection.close()
            self._handle_loss(stretch, worker)
            return False
        texts = [printable(text, 2000) for text in (reply.detail, *reply.warnings)]
        outcome = RunOutcome(reply.status, texts[0], texts[1:], folder)
        with self._changed:
            self._queue.answered(stretch, Attempt(worker, outcome, reply.errors, seconds))
            self._settle()
        return not reply.is_last

    def _handle_loss(self, stretch: Stretch, worker: str) -> None:
        with self._changed:
            self._changed.wait_for(lambda: worker in self._endings or self._error, _REPORT_S)
            if worker in self._endings:
                self._queue.crashed(stretch, worker, self._endings.pop(worker))
                return
            if self._error is None:
                _log.info(f"{stretch.run} has lost {worker}, and goes to the next free worker.")
            self._queue.waiting.insert(0, stretch)
