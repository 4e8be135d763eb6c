"""Tells the leader on which turns a worker's process has died.

To the broker, a crash looks like a lost connection. So a small shell beside the worker reads which
turns it trains. If the pipe ends during a turn, the shell starts ``broker.rabbitmq.last_events``. A
machine or a container that is switched off takes the shell with it, and blames no turn.

If the worker is the main process of its container, the shell dies with it. Such a worker also notes
its turns in a file, and reports them when its container has started again. The file counts only for
a worker of the same name, and only until the machine restarts.
"""

import faulthandler
import json
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

from fluffle.base.errors import MayPass
from fluffle.base.memory import memory
from fluffle.base.signals import restart_command
from fluffle.base.sizes import human_bytes
from fluffle.schemas import Assignment
from fluffle.schemas.wire.headers import CRASHED, MEMORY
from fluffle.schemas.wire.worker_news import worker_key
from fluffle.worker.services.standby import machine_folder

_log = logging.getLogger(__name__)

#: In a container that ends, the shell may outlive the worker for a moment. It must not take the
#: file then, because it has no time left to report.
_SHELL = """
last=$(tail -n 1)
if [ -n "$0" ]; then
    [ -z "$last" ] || sleep 1
    rm "$0" 2> /dev/null || exit
fi
[ -z "$last" ] || exec "$@" "$last"
"""


class CrashReporter:
    """All slots of a worker share one object. Thread-safe."""

    def __init__(self, url: str, federation: str, worker: str, is_on_host: bool) -> None:
        total, _ = memory()
        self._is_on_host = is_on_host
        self._reason = (
            "the process was killed or has crashed. Its log may say why, or it needs more than "
            f"the {human_bytes(total)} of memory that its machine or container has"
        )
        faulthandler.enable(2)  # after a segmentation fault, stderr names the task's line
        self._turns: list[Assignment] = []
        self._lock = threading.Lock()
        self._shell: subprocess.Popen[bytes] | None = None
        sender = [sys.executable, "-P", "-m", "fluffle.broker.rabbitmq.last_events"]
        words = [*sender, federation, worker, json.dumps({CRASHED: 1, MEMORY: total})]
        environment = os.environ | {"FLUFFLE_BROKER": url}
        self._file = _turns_file(federation, worker)
        with suppress(OSError):
            if self._file and (last := self._file.read_text().strip()):
                self._file.unlink()
                subprocess.run([*words, last], env=environment)
        with suppress(OSError):  # an image may have no shell
            self._shell = subprocess.Popen(
                ["/bin/sh", "-c", _SHELL, self._file or "", *words],
                stdin=subprocess.PIPE,
                bufsize=0,
                env=environment,
            )
            assert self._shell.stdin is not None
            os.register_at_fork(after_in_child=self._shell.stdin.close)  # as for a DataLoader

    @contextmanager
    def during(self, turn: Assignment) -> Iterator[None]:
        """Inside this context, the death of this process counts against the turn."""
        with self._lock:
            self._turns.append(turn)
            self._write(self._turns, self._reason)
        try:
            yield
        finally:
            with self._lock:
                self._turns = [other for other in self._turns if other is not turn]
                self._write(self._turns, self._reason)

    def start_afresh(self, error: str) -> NoReturn:
        """Replace this process by a new one, because its GPU computes nothing after this error."""
        with self._lock:
            _log.warning(f"this worker starts afresh, because its GPU has stopped: {error}")
            self._write(self._turns, error)
            if self._is_on_host:  # only the agent can tell it what to check
                os._exit(MayPass.exit_code)
            restart_command()

    def close(self) -> None:
        """End the shell without a report."""
        with self._lock:
            self._write([], "")
            if self._shell is not None:
                self._shell.communicate()
            self._shell = None

    def _write(self, turns: list[Assignment], reason: str) -> None:
        left = {"kind": "left", "reason": reason}
        events = [left | {"run": turn.run.model_dump(), "client": turn.client} for turn in turns]
        line = f"{json.dumps(events) if events else ''}\n".encode()
        if self._file is not None:
            with suppress(OSError):
                self._file.parent.mkdir(parents=True, exist_ok=True)
                self._file.write_bytes(line)
        if self._shell is not None and self._shell.stdin is not None:
            with suppress(OSError):  # Ctrl-C has ended the shell
                self._shell.stdin.write(line)


def _turns_file(federation: str, worker: str) -> Path | None:
    """Returns None unless this process is the first of its container, or a child of its init."""
    if 1 not in (os.getpid(), os.getppid()):
        return None
    return machine_folder() / f"{worker_key(f'{federation} {worker}')}.turns"
