"""The centre's thread for one host. It connects, serves the agent, and connects again.

connecting ─> copying ─> installing ─> checking ─> ready ─> lost ─┐
    ^                     any step may fail, with a cause ────────┤
    └──────────────── after 2 s, 4 s, … 2 minutes ────────────────┘
"""

import json
import logging
import os
import signal
import threading
import time
from collections import deque
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.host_rentals import MAX_GPUS
from fluffle.base.errors import MayPass, printable
from fluffle.hosts import preflight, ssh
from fluffle.hosts.agent.connection import DATA, HEARTBEAT, LEAVE, MARK, PASSED, TRAIN, HostError
from fluffle.hosts.host_log import HostLog
from fluffle.hosts.hosts_file import Destination
from fluffle.hosts.job import HostJob
from fluffle.hosts.preparation import Preparation
from fluffle.worker.engines import device_choice

_log = logging.getLogger(__name__)

_FIRST_PAUSE_S = 2.0
_LONGEST_PAUSE_S = 120.0
#: How long the login may take until the agent and the tunnel are there, in seconds.
_LOGIN_S = 90.0
#: After so many seconds of a login without the command, the user learns what may be the cause.
_SLOW_LOGIN_S = 20.0
_LOOK_S = 0.1
#: The centre repeats the warnings of these loggers. Others are only in the host's log.
_REPEATED = (preflight.__name__, device_choice.__name__)


class Host:
    """One host, as the centre sees it. Other threads read the attributes."""

    def __init__(self, destination: Destination, label: str, job: HostJob, logs: Path) -> None:
        """label: names the host's log and its workers. logs: the folder of the log."""
        self.destination = destination
        self.label = label
        self.log = HostLog(str(destination), logs / f"host-{label}.log")
        self.preparation = Preparation(job, self.log)
        #: The names of the host's workers begin with this. It has one for each GPU.
        self.name = f"worker-{label}-{os.getpid()}"
        #: When the host was added, and when its thread has ended, in seconds since 1970.
        self.added_at = time.time()
        self.ended_at: float | None = None
        #: Whether a worker there has passed its checks, and still runs.
        self.is_ready = False
        #: Why the last connection has ended. Empty when a later one has come further.
        self.cause = ""
        #: An error of the centre itself, which has ended the thread.
        self.error: BaseException | None = None
        self.may_train = threading.Event()
        #: Whether no line names this machine any more, so that the user waits to give it back.
        self.is_unlisted = False
        self._job = job
        #: Whether no new connection begins.
        self._is_leaving = False
        #: Whether the workers of this connection must end after their work, and at once.
        self._closing = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"host-{label}", daemon=True)
        self._connection: ssh.SshConnection | None = None
        #: Whether the host refuses a login of its own, so that the user's connection must serve.
        self._needs_shared = False
        self._ready_at = 0.0
        #: Whether the last agent that has started here has not become ready.
        self._is_unprepared = False
        #: For each worker: the error with which it is about to end.
        self._last_errors: dict[str, str] = {}
        #: Since when each worker has been unable to work, by ``time.monotonic``.
        self._away_since: dict[str, float] = {}

    @property
    def workers(self) -> list[str]:
        """The names of its workers, as far as its GPUs are known."""
        gpus = len(self.preparation.gpus.names[:MAX_GPUS]) or 1
        return [f"{self.name}-{number}" for number in range(gpus * self._job.workers_per_gpu)]

    def absences(self) -> dict[str, float]:
        """Returns the seconds for which each worker has been away. 0: it works, or it starts."""
        now = time.monotonic()
        return {worker: now - self._away_since.get(worker, now) for worker in self.workers}

    @property
    def is_steady(self) -> bool:
        """Whether the host has been ready for a while."""
        return self.is_ready and time.monotonic() - self._ready_at > self._job.steady_s

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def change(self, destination: Destination) -> None:
        """Let the workers finish their work, and connect again as the host's new line says."""
        self.destination = destination
        self._closing.set()

    def leave(self) -> None:
        """Tell the host to end its workers when they have sent what they are working on."""
        self._is_leaving = True
        self._closing.set()

    def stop(self) -> None:
        """Tell the host to end its workers at once."""
        self._stopping.set()
        self.leave()

    def join(self, deadline: float) -> None:
        """Wait for the end of the workers until this time of ``time.monotonic``. Then cut the
        connection, which ends them, too.
        """
        while self._thread.is_alive():
            self._thread.join(max(_LOOK_S, deadline - time.monotonic()))
            if self._connection is not None:
                self._connection.kill()

    def _run(self) -> None:
        pause_s = _FIRST_PAUSE_S
        try:
            while not self._is_leaving:
                cause = self._attempt()
                if self.is_steady:
                    pause_s = _FIRST_PAUSE_S
                was_ready, self.is_ready = self.is_ready, False
                if not self._closing.is_set():
                    self._fail(cause, was_ready)
                if self._closing.wait(pause_s):
                    self._closing.clear()
                    self._is_unprepared = False
                    if not self._is_leaving:
                        self._set_cause("")
                    continue
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
            if self.is_unlisted and not self._stopping.is_set():
                self.log.say_once("it has left, so you can give it back.", logging.INFO)
        except BaseException as error:
            self.error = error
        finally:
            self.ended_at = time.time()

    def _fail(self, cause: str, was_ready: bool) -> None:
        if cause != self.cause:
            what = "is lost" if was_ready else "cannot train"
            then = " It rejoins by itself if it comes back." if was_ready else ""
            _log.warning(f"host {self.destination} {what}: {cause}{then} Its log: {self.log.file}")
        self.log.status = cause
        self.log.note(cause)
        self._set_cause(cause)
        for worker in self.workers:
            self._note_away(worker, cause)

    def _note_away(self, worker: str, cause: str) -> None:
        """One absence is one failure, however often the worker is tried."""
        self._job.tallies[worker].fail(cause, times=int(worker not in self._away_since))
        self._away_since.setdefault(worker, time.monotonic())

    def _set_cause(self, cause: str) -> None:
        self.cause = cause
        self.log.is_quiet = bool(cause)

    def _attempt(self) -> str:
        """Serve one connection. Returns why it has ended."""
        self.log.begin("connecting")
        is_shared = self._needs_shared and ssh.has_shared_connection(self.destination)
        try:
            connection = ssh.SshConnection(self.destination, self._job.service.address, is_shared)
        except OSError as error:
            return f"ssh cannot start ({error}). Check this machine's limits with ulimit -a."
        self._connection = connection
        try:
            lines, is_script = self._log_in(connection)
            if lines is None:
                lines = self._serve(connection)
        except HostError as error:
            return str(error)
        finally:
            connection.kill()
            connection.hang_up()
        if not self._needs_shared and any(ssh.DENIED in line for line in lines):
            self._needs_shared = True
            if ssh.has_shared_connection(self.destination):
                return self._attempt()
        return ssh.cause_of(lines, self.destination, is_script)

    def _log_in(self, connection: ssh.SshConnection) -> tuple[list[str] | None, bool]:
        """Wait for the tunnel and the agent. If they do not come, returns the last lines of ssh,
        and whether the login has worked without starting the command.
        """
        lines: deque[str] = deque(maxlen=30)
        began = time.monotonic()
        has_command = has_agent = has_warned = False
        while not (has_agent and connection.port):
            waited_s = time.monotonic() - began
            is_script = bool(connection.port) and not has_command
            if connection.has_ended or self._closing.is_set():
                return list(lines), is_script
            if waited_s > _LOGIN_S:
                late = f"it has not started a command with a tunnel within {_LOGIN_S:.0f} s"
                return list(lines) if is_script else [late], is_script
            if is_script and waited_s > _SLOW_LOGIN_S and not has_warned:
                has_warned = True
                self.log.say_once(f"its login has not started the command yet. {ssh.LOGIN_SCRIPT}")
            if (line := connection.next_line(_LOOK_S)) is None or connection.take_port(line.text):
                continue
            if line.text.endswith(ssh.BEGUN) and not has_command:
                has_command = True
                connection.start_agent()
            elif _report_in(line.text).get("kind") == "started":
                has_agent = True
            else:
                self.log.note(line.text)
                lines.append(line.text)
                if ssh.NO_TUNNEL in line.text:
                    return [line.text], False
        return None, False

    def _serve(self, connection: ssh.SshConnection) -> list[str]:
        """Returns the last errors of ssh when it has ended. Raises: HostError."""
        assert connection.port is not None
        if not self._is_unprepared:
            self._set_cause("")
            self._away_since.clear()
        self._is_unprepared = True
        connection.send(DATA, self._job.message(self.destination, self.name, connection.port))
        errors: deque[str] = deque(maxlen=30)
        heartbeat_at = 0.0
        unsent = {TRAIN: self.may_train, LEAVE: self._closing}
        while not connection.has_ended:
            if self._stopping.is_set():
                connection.hang_up()
            elif time.monotonic() >= heartbeat_at:
                connection.send(HEARTBEAT, str(self._job.silence_s).encode())
                heartbeat_at = time.monotonic() + self._job.silence_s / 12
            for kind in [kind for kind, event in unsent.items() if event.is_set()]:
                connection.send(kind)
                del unsent[kind]
            if (line := connection.next_line(_LOOK_S)) is None:
                continue
            if not line.is_error and (report := _report_in(line.text)):
                self._handle_report(report, connection)
                continue
            self.log.note(line.text)
            if line.is_error:
                errors.append(line.text)
        return list(errors)

    def _handle_report(self, report: dict[str, Any], connection: ssh.SshConnection) -> None:
        match report:
            case {"kind": "failed", "text": str(text)}:
                raise HostError(printable(text, 600))
            case {"kind": "warning", "text": str(text)}:
                self.log.say_once(text)
            case {"kind": "step", "text": str(text)}:
                self.log.begin(printable(text, 100), is_logged=True)
            case {"kind": "output", "worker": str(worker), "text": str(text)}:
                self._handle_worker_line(worker, text)
            case {"kind": "output", "text": str(text)}:
                self.log.note(text)
                self.log.progress(text)
            case {"kind": "ended", "worker": str(worker), "code": int(code), "is_last": is_last}:
                cause = self._last_errors.pop(worker, None) or _ending(code, self._job)
                if not self._closing.is_set() and worker in self.workers:
                    self._handle_end(worker, cause, report)
                if is_last:
                    raise HostError(cause)
            case _:
                self.preparation.answer(
                    report, lambda data: not self._closing.is_set() and connection.send(DATA, data)
                )

    def _handle_end(self, worker: str, cause: str, report: dict[str, Any]) -> None:
        if self._job.on_end is not None:
            self._job.on_end(worker, cause)
        if not report.get("restarts"):
            self._note_away(worker, cause)
        elif report["code"] == MayPass.exit_code:
            self.log.say_once(f"{worker} starts afresh after an error.", logging.INFO)
            return
        else:
            self._job.tallies[worker].fail(cause)
        if not report["is_last"]:
            self.log.say_once(f"{worker} has ended, and will be started again: {cause}")

    def _handle_worker_line(self, worker: str, line: str) -> None:
        record = _object_in(line) or {}
        text = str(record.get("message", line))
        self.log.note(f"{worker}: {text}")
        for further in str(record.get("error", "")).splitlines():
            self.log.note(further)
        origin = record.get("logger"), record.get("level")
        if origin == ("fluffle", "error"):
            cause = printable(text, 600).rstrip(".") + "."
            if "No module named" in text:
                cause += " Name its package in the project's requirements.txt."
            self._last_errors[worker] = cause
        elif origin[0] in _REPEATED and origin[1] == "warning":
            self.log.say_once(text)
        elif origin[0] == preflight.__name__ and text == PASSED:
            self._away_since.pop(worker, None)
            if self.is_ready:
                return
            self._set_cause("")
            self._is_unprepared = False
            gpus = len(self.preparation.gpus.names)
            amount = {0: "no GPU", 1: "1 GPU"}.get(gpus, f"{gpus} GPUs")
            ready = "ready again" if self._ready_at else "ready"
            self.log.begin(f"{ready}, with {amount}", is_logged=True)
            self._ready_at = time.monotonic()
            self.is_ready = True


def _report_in(line: str) -> dict[str, Any]:
    return _object_in(line.partition(MARK)[2]) or {}


def _object_in(text: str) -> dict[str, Any] | None:
    try:
        found = json.loads(text)
    except ValueError:
        return None
    return found if isinstance(found, dict) else None


def _ending(code: int, job: HostJob) -> str:
    if code == -signal.SIGKILL:
        remedy = "a smaller training.batch_size"
        if job.slots > 1 or job.workers_per_gpu > 1:
            remedy = "fewer --slots" if job.slots > 1 else "fewer --jobs"
        return f"a worker was killed. If the memory is too small, use {remedy}."
    if -code in signal.valid_signals():
        return f"a worker has ended ({signal.strsignal(-code)}). The log says where."
    return f"a worker has ended with code {code}. Read why in the log."
