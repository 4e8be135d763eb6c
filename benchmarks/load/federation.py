"""Starts a federation of real processes on a private RabbitMQ node, and checks the outcome of every
update.
"""

import json
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psutil
from watch import Watch

from fluffle.broker.admin.private_server import Node

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
sys.path.insert(0, str(ROOT))  # for the module with which the chaos tests check journals

from tests.chaos.processes.reconciliation import Balance, balance_of  # noqa: E402

FLUFFLE = [sys.executable, "-m", "fluffle"]
#: The longest wait for any event, in seconds. A busy machine needs this long.
PATIENCE_S = 1200.0


class Federation:
    """An aggregator, workers, and the RabbitMQ node that connects them."""

    def __init__(self, folder: Path, node: Node, watch: Watch, stack: ExitStack) -> None:
        """stack: ends the processes that still run at the end."""
        self.folder, self.node = folder, node
        self.out = folder / "out"
        self.journals: list[Path] = []
        self.members: dict[str, subprocess.Popen[bytes]] = {}
        self._watch, self._stack = watch, stack
        beam = next(
            child
            for child in psutil.Process().children(recursive=True)
            if child.name().startswith("beam")
        )
        watch.add("node", beam.pid)

    def lead(self, experiment: str) -> None:
        """Start an aggregator."""
        (self.folder / "experiment.toml").write_text(experiment)
        self._lead()

    def evaluate(self) -> None:
        """Start an evaluator."""
        self._start("evaluator", [*FLUFFLE, "evaluator", "--broker", self.node.url])

    def work(self, name: str, slots: int) -> None:
        """Start ``fluffle worker``, or start it again."""
        where = ["--broker", self.node.url, "--connect-timeout", str(PATIENCE_S)]
        what = ["worker", "--name", name, "--slots", str(slots), "--state", str(self.folder)]
        journal = ["--journal", str(self._journal(name))]
        self._start(name, [*FLUFFLE, *what, *journal, *where])

    def site(self, name: str, task: str) -> None:
        """Start a site. task: FILE.py:Class in this folder."""
        what = ["worker", "--client-id", name, "--task", str(HERE / task)]
        self._start(name, [*FLUFFLE, *what, "--state", str(self.folder), "--broker", self.node.url])

    def crowd(self, name: str, workers: int) -> None:
        """Start many workers in one process."""
        script = [sys.executable, str(HERE / "crowd.py")]
        what = [self.node.url, name, str(workers), str(self._journal(name))]
        self._start(name, [*script, *what])

    def kill(self, name: str, number: int = signal.SIGKILL) -> None:
        """Send this signal to a process."""
        self.members[name].send_signal(number)

    def log(self, name: str) -> str:
        """Returns everything that a process has logged, also before a restart."""
        return "".join(p.read_text(errors="replace") for p in self._logs(name))

    @property
    def version(self) -> int:
        """The newest version in the ledger; -1 if there is none."""
        rows = self.ask("SELECT MAX(version) FROM versions")
        return -1 if not rows or rows[0][0] is None else int(rows[0][0])

    def count(self, what: str) -> int:
        """Returns the number of connections or queues on the node."""
        return len(self.node.ctl(f"list_{what}", "pid", "--no-table-headers").splitlines())

    def ask(self, sql: str) -> list[tuple[Any, ...]]:
        """Returns the result of a query on the ledger."""
        try:
            uri = f"file:{self.out}/ledger.sqlite?mode=ro"
            with closing(sqlite3.connect(uri, uri=True)) as db:
                return db.execute(sql).fetchall()
        except sqlite3.Error:  # the ledger does not exist yet
            return []

    def wait(self, true: Callable[[], bool], what: str) -> None:
        """Wait until this function returns True. Ends the program if the wait takes too long, or if
        a process has failed.
        """
        deadline = time.monotonic() + PATIENCE_S
        while not true():
            for name, process in self.members.items():
                if process.poll():
                    sys.exit(f"{name} has failed:\n{self.log(name)[-2000:]}")
            if time.monotonic() > deadline:
                sys.exit(f"waited {PATIENCE_S:.0f} s in vain for {what}")
            time.sleep(0.2)

    def wait_for(self, version: int) -> None:
        """Wait until this version has been made."""
        self.wait(lambda: self.version >= version, f"version {version}")

    def finish(self) -> dict[str, Any]:
        """Let the run end after two more versions: restart the aggregator with another limit."""
        self.kill("aggregator", signal.SIGTERM)
        self.members["aggregator"].wait(PATIENCE_S)
        self._lead("--set", f"experiment.versions={self.version + 2}")
        return self.end()

    def end(self, patience_s: float = PATIENCE_S) -> dict[str, Any]:
        """Wait for the end of the run and of all processes. Returns the run's summary."""
        code = self.members["aggregator"].wait(patience_s)
        if code:
            sys.exit(f"the aggregator has failed:\n{self.log('aggregator')[-2000:]}")
        for name, process in self.members.items():
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:  # it connected after the end of the run
                process.terminate()
                process.wait(30)
            if process.returncode not in (0, -signal.SIGTERM):
                sys.exit(f"{name} left with {process.returncode}:\n{self.log(name)[-2000:]}")
        return dict(json.loads(self.log("aggregator").splitlines()[-1]))

    def account(self) -> Balance:
        """Print the outcome of every update. Ends the program if an update is missing or was
        counted twice.
        """
        done = subprocess.run(
            [*FLUFFLE, "verify", str(self.out)], capture_output=True, text=True, check=False
        )
        print(f"verify: {done.stdout.strip() or done.stderr.strip()}", flush=True)
        balance = balance_of(self.out, self.journals, self.node.url)
        print(f"journals: {balance}", flush=True)
        problems = balance.problems(one_base=False)
        if done.returncode or problems:
            sys.exit("\n".join(["something is wrong", *problems[:5]]))
        return balance

    def _lead(self, *more: str) -> None:
        file = str(self.folder / "experiment.toml")
        where = ["--broker", self.node.url, "--out", str(self.out), "--json"]
        self._start("aggregator", [*FLUFFLE, "aggregator", file, *where, *more])

    def _journal(self, name: str) -> Path:
        path = self.folder / f"{name}.jsonl"
        if path not in self.journals:
            self.journals.append(path)
        return path

    def _logs(self, name: str) -> list[Path]:
        return sorted(self.folder.glob(f"{name}.*.log"))

    def _start(self, name: str, command: list[str]) -> None:
        life = len(self._logs(name))
        log = self._stack.enter_context((self.folder / f"{name}.{life:03d}.log").open("wb"))
        environment = {**os.environ, "FLUFFLE_TASK": str(HERE)}
        process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        self.members[name] = process
        self._watch.add(f"{name} (life {life + 1})" if life else name, process.pid)
