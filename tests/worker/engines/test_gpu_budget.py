"""How real processes share one GPU: the budget for examples, and the trial of XLA."""

import json
import os
import random
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest

from fluffle.base.sizes import MIB
from fluffle.worker.engines.gpu_budget import extra_gpu_bytes
from tests.integration.processes import wait_until
from tests.worker.engines.toy_driver import with_driver

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="CUDA needs Linux"),
    pytest.mark.slow,
]

QUARTER = 4000 * MIB
#: Imports once, and forks a process for each socket that it is sent. Such a process evaluates each
#: line that it reads, and answers in JSON.
FORKING = """
import json, os, signal, socket, sys
from fluffle.worker.engines.gpu_budget import reserve
from fluffle.worker.engines.gpu_discovery import gpus
from fluffle.worker.engines.tensorflow.xla_check import xla_failure

gpus()
kept = []

def keep(mib, trains=True):
    kept.append(reserve([mib << 20], trains))
    return kept[-1] is not None

signal.signal(signal.SIGCHLD, signal.SIG_IGN)
server = socket.socket(fileno=0)
while descriptors := socket.recv_fds(server, 1, 1)[1]:
    with socket.socket(fileno=descriptors[0]) as connection:
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for line in connection.makefile():
                connection.sendall(json.dumps(eval(line)).encode() + b"\\n")
            os._exit(0)
"""


class Process:
    """A process on the GPU."""

    def __init__(self, server: socket.socket, state: Path) -> None:
        self._socket, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(server, [b"."], [theirs.fileno()])
        self._answers = self._socket.makefile()
        self.ask(f"os.environ.update(XDG_STATE_HOME={str(state)!r})")
        self._handle = psutil.Process(self.ask("os.getpid()"))

    def send(self, expression: str) -> None:
        self._socket.sendall(f"{expression}\n".encode())

    def answer(self) -> Any:
        return json.loads(self._answers.readline())

    def ask(self, expression: str) -> Any:
        self.send(expression)
        return self.answer()

    def _has_ended(self) -> bool:
        try:
            return self._handle.status() == psutil.STATUS_ZOMBIE and self._handle.num_threads() == 1
        except psutil.NoSuchProcess:
            return True

    def kill(self) -> None:
        """Returns when the process has ended."""
        if not self._answers.closed:
            self._handle.kill()
            wait_until(self._has_ended)
            self._answers.close()
            self._socket.close()


Start = Callable[[], Process]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[socket.socket]:
    environment = with_driver(tmp_path_factory.mktemp("driver"))
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-c", FORKING]
    with theirs, subprocess.Popen(command, stdin=theirs.fileno(), env=environment), ours:
        theirs.close()
        yield ours


@pytest.fixture
def start(server: socket.socket, tmp_path: Path) -> Iterator[Start]:
    with ExitStack() as stack:

        def started() -> Process:
            process = Process(server, tmp_path / "state")
            stack.callback(process.kill)
            return process

        yield started


def together(processes: list[Process], expression: str) -> list[Any]:
    for process in processes:
        process.send(expression)
    return [process.answer() for process in processes]


@pytest.mark.parametrize("seed", range(6))
def test_in_any_order_of_starts_and_kills_the_examples_fill_but_keep_the_budget(
    seed: int, start: Start
) -> None:
    draw = random.Random(seed)
    mib = draw.choice([300, 500, 700, 1500])
    fitting = QUARTER // extra_gpu_bytes([mib * MIB])
    has_examples: dict[Process, bool] = {}
    for _ in range(5):
        new = [start() for _ in range(draw.randint(1, 10))]
        room = fitting - sum(has_examples.values())
        answers = together(new, f"keep({mib})")
        assert sum(answers) == min(room, len(new))
        has_examples |= zip(new, answers, strict=True)
        for process in draw.sample([*has_examples], draw.randint(0, len(has_examples))):
            process.kill()
            del has_examples[process]


def test_of_ten_workers_only_one_keeps_examples_that_exceed_the_budget(start: Start) -> None:
    assert sum(together([start() for _ in range(10)], "keep(5000)")) == 1


def test_a_single_worker_keeps_its_examples_even_if_the_evaluator_comes_first(start: Start) -> None:
    evaluator, worker = start(), start()
    assert not evaluator.ask("keep(7000, trains=False)")
    assert evaluator.ask("keep(100, trains=False)")
    assert worker.ask("keep(7000)")
    assert worker.ask("keep(1000, trains=False)")


def test_memory_of_an_earlier_run_serves_only_the_same_process(start: Start) -> None:
    first, second, third = start(), start(), start()
    assert together([first, second], "keep(1500)") == [True, True]
    second.ask("kept.clear()")
    assert not third.ask("keep(1500)")
    assert second.ask("keep(1500)")
    assert not second.ask("keep(1500)")


def test_without_the_folder_a_worker_keeps_its_examples(start: Start, tmp_path: Path) -> None:
    (tmp_path / "state").touch()
    assert start().ask("keep(5000)")


def trial(log: Path, then: str = "") -> str:
    """Returns a check of XLA whose trial counts itself in this file."""
    command = ("sh", "-c", f"echo >> '{log}'; {then}")
    return f"xla_failure('2.22', {command!r})"


@pytest.mark.parametrize(("then", "failure"), [("", ""), ("echo no ptxas >&2; exit 1", "no ptxas")])
def test_ten_workers_share_one_trial_of_xla_until_its_process_ends(
    then: str, failure: str, start: Start, tmp_path: Path
) -> None:
    log = tmp_path / "trials"
    workers = [start() for _ in range(10)]
    assert together(workers, trial(log, then)) == [failure] * 10
    assert log.read_text() == "\n"
    for worker in workers:
        worker.kill()
    assert start().ask(trial(log, then)) == failure
    assert log.read_text() == "\n\n"


def test_a_worker_with_other_flags_has_its_own_trial(start: Start, tmp_path: Path) -> None:
    check = trial(tmp_path / "trials", '[ "$XLA_FLAGS" != wrong ]')
    first, second = start(), start()
    first.ask("os.environ.update(XLA_FLAGS='wrong')")
    assert [first.ask(check), second.ask(check)] == ["exit code 1", ""]


def test_if_a_worker_is_killed_during_its_trial_the_trial_ends_and_the_next_one_tries(
    start: Start, tmp_path: Path
) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    first, second = start(), start()
    first.send(trial(tmp_path / "trials", f"exec 3> '{pipe}'; cat"))
    with pipe.open() as of_trial:  # opens when the trial runs, and ends with it
        second.send(trial(tmp_path / "trials"))
        first.kill()
        assert of_trial.read() == ""
    assert second.answer() == ""
