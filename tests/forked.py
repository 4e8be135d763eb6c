"""Runs ``fluffle …`` in processes forked from one that has already imported Keras.

They are real processes, with their own pid, memory and files, and can be killed. But they do not
import TensorFlow again, which takes most of the time of a short run.
"""

import os
import runpy
import signal
import subprocess
import sys
from multiprocessing import forkserver, get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import fluffle as package

ROOT = Path(__file__).parents[1]
#: An argument that stands for the pid of the parent process, which the caller does not know.
PARENT = "PARENT"

#: A separate fork server. Processes of the default one should not contain TensorFlow.
_SERVER = forkserver.ForkServer()
_SERVER.set_forkserver_preload(["tests.warm"])


class Forked:
    """A ``fluffle`` process, with the methods of ``subprocess.Popen`` that tests use."""

    def __init__(
        self,
        arguments: list[str],
        log: Path,
        environment: dict[str, str],
        errors: Path | None = None,
    ) -> None:
        """log, errors: files for stdout and stderr. By default, both go to the log."""
        files = (str(log.absolute()), str((errors or log).absolute()))
        here = (arguments, files, environment, os.getcwd())
        self._process = get_context("forkserver").Process(target=_become, args=here)
        ours = patch.object(forkserver, "connect_to_new_process", _SERVER.connect_to_new_process)
        # The first process starts the server, which must find tests.warm and the same Fluffle.
        path = os.pathsep.join([str(ROOT), str(Path(package.__file__).parents[1])])
        with ours, patch.dict(os.environ, PYTHONPATH=path):
            self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """The exit code, or minus the number of the signal that ended it; None while it runs."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit code. Raises: subprocess.TimeoutExpired."""
        self._process.join(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired("fluffle", timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)


def fluffle(*arguments: str | Path, timeout_s: float = 250.0) -> subprocess.CompletedProcess[str]:
    """Run ``fluffle``; returns its exit code and output. Raises: subprocess.TimeoutExpired."""
    words = [str(argument) for argument in arguments]
    with TemporaryDirectory() as folder:
        out, errors = Path(folder, "out"), Path(folder, "errors")
        process = Forked(words, out, dict(os.environ), errors)
        try:
            code = process.wait(timeout_s)
        finally:
            process.send_signal(signal.SIGKILL)
        return subprocess.CompletedProcess(words, code, out.read_text(), errors.read_text())


def _become(
    arguments: list[str], files: tuple[str, str], environment: dict[str, str], folder: str
) -> None:
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    sys.path[0:0] = [folder]  # as `python -m` does
    opened = [os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600) for file in files]
    for number, file in enumerate((os.open(os.devnull, os.O_RDONLY), *opened)):
        os.dup2(file, number)
    sys.stdout, sys.stderr = (open(n, "w", buffering=1, closefd=False) for n in (1, 2))  # noqa: SIM115
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.argv = ["fluffle", *(str(os.getppid()) if a == PARENT else a for a in arguments)]
    runpy.run_module("fluffle", run_name="__main__", alter_sys=True)
