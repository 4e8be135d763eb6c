"""Real processes: the command line as a person starts it, and ways to watch and end them."""

import json
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from tests.forked import Forked

#: Longer than anything here takes on a busy machine.
PATIENCE_S = 150.0

#: Small and quick, and long enough to be killed in the middle.
EXPERIMENT = """
[experiment]
name = "test"
versions = 40
[task]
name = "mnist-mlp"
clients = 10
[partition]
examples_per_client = 1000
[training]
epochs = 2
[aggregation]
quorum = 3
[evaluation]
every_updates = 30
examples = 1000
"""
#: The same for tests that do not check what the model learns: a turn has few steps, then pauses
#: without using a core. Even on a busy machine, only the quorum closes a buffer.
RESTING = """
[experiment]
name = "test"
versions = 40
[task]
name = "mnist-mlp"
clients = 10
[partition]
examples_per_client = 1000
[training]
epochs = 2
batch_size = 250
[participation]
pause_s = [0.1, 0.1]
[aggregation]
quorum = 3
deadline_s = 120.0
[evaluation]
every_updates = 30
examples = 1000
"""
#: For tests of the services, which treat all engines alike: a turn waits instead of computing.
IN_NUMPY = """
[experiment]
name = "test"
versions = 40
[task]
name = "clouds.py:Slow"
clients = 10
[aggregation]
quorum = 3
deadline_s = 120.0
[evaluation]
every_updates = 30
"""


class Started:
    """A process of ours, with what it has printed."""

    def __init__(
        self, arguments: list[str], log: Path, under: Sequence[str] = (), fresh: bool = False
    ) -> None:
        """
        under: the program that starts it, with arguments: strace, say.
        fresh: it imports everything for itself: for what it weighs, and for other engines.
        """
        self._log = log
        environment = {**os.environ, "COLUMNS": "200"}
        log.touch()
        self.process: Forked | subprocess.Popen[bytes]
        if not under and not fresh:
            self.process = Forked(arguments, log, environment)
            return
        with log.open("wb") as out:
            self.process = subprocess.Popen(
                [*under, sys.executable, "-m", "fluffle", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                env=environment,
            )

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait(self) -> int:
        return self.process.wait(PATIENCE_S)

    def kill(self, number: int = signal.SIGKILL) -> None:
        with suppress(ProcessLookupError):
            self.process.send_signal(number)

    def summary(self) -> dict[str, Any]:
        """The object that ``--json`` puts on the last line of stdout. The log may follow it."""
        lines = [line for line in self.output.splitlines() if line.startswith("{")]
        return dict(json.loads(lines[-1]))


Start = Callable[..., Started]


def version(folder: Path) -> int:
    """The newest version in a run folder that somebody else writes; -1 if there is none."""
    try:
        with closing(sqlite3.connect(f"file:{folder / 'ledger.sqlite'}?mode=ro", uri=True)) as db:
            return int(db.execute("SELECT COALESCE(MAX(version), -1) FROM versions").fetchone()[0])
    except sqlite3.Error:
        return -1


def epoch(folder: Path) -> int:
    """The epoch that has begun last."""
    with closing(sqlite3.connect(f"file:{folder / 'ledger.sqlite'}?mode=ro", uri=True)) as db:
        return int(db.execute("SELECT value FROM meta WHERE key = 'epoch'").fetchone()[0])


def wait_for_version(folder: Path, wanted: int, *running: Started) -> None:
    """Until the run has got that far; fails early where somebody who should run has ended."""
    wait_until(lambda: version(folder) >= wanted, *running)


def wait_until(
    true: Callable[[], object], *running: Started, patience_s: float = PATIENCE_S
) -> None:
    """Until it is true; fails early where somebody who should run has ended."""
    deadline = time.monotonic() + patience_s
    began = time.thread_time()
    while not true():
        for one in running:
            assert one.process.poll() is None, one.output
        assert time.monotonic() < deadline, [one.output for one in running]
        # A costly look, such as a whole command, must not take a core from those who are awaited.
        cost_s = time.thread_time() - began
        time.sleep(min(0.02 + 10 * cost_s, 0.5))
        began = time.thread_time()


def verified(start: Start, folder: Path, *more: str) -> str:
    """What ``fluffle verify`` says, which has to be good."""
    check = start("verify", folder, *more)
    assert check.wait() == 0, check.output
    return check.output
