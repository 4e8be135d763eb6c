"""Measures how long a federation has no leader after the leader gets SIGKILL or SIGSTOP, until the
standby leads.

Prints the table of README.md.
"""

import argparse
import os
import platform
import random
import signal
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from fluffle.broker.admin.private_server import Node

FLUFFLE = [sys.executable, "-m", "fluffle"]
PATIENCE_S = 180.0
#: An experiment without an end, which makes about one version each second.
EXPERIMENT = """
[experiment]
name = "standby"
versions = 1000000
[task]
name = "digits-lr"
clients = 4
[participation]
pause_s = [0.2, 0.4]
[aggregation]
strategy = "fedbuff"
[evaluation]
every_updates = 0
"""


class Aggregator(NamedTuple):
    process: subprocess.Popen[bytes]
    log: Path
    out: Path


class Federation:
    """A worker, a leading aggregator and a standby."""

    def __init__(self, folder: Path, url: str, replicates: bool, stack: ExitStack) -> None:
        """replicates: whether each aggregator has a run folder of its own."""
        self._file = folder / "experiment.toml"
        self._file.write_text(EXPERIMENT)
        self._folder, self._url, self._stack = folder, url, stack
        self._replicates = replicates
        self._started = 0
        self.leader = self._aggregator()
        self._start("worker", "--slots", "2")
        wait(lambda: newest(self.leader.out)[1] >= 2)

    def lose_leader(self, number: int) -> tuple[float, float]:
        """Returns the seconds from this signal until a standby leads, and until it has made
        its first version.
        """
        leader, standby = self.leader, self._aggregator()
        wait(lambda: "Another aggregator leads" in standby.log.read_text())
        wait(lambda: newest(standby.out) >= newest(leader.out))
        time.sleep(random.uniform(0, 2))  # so that the signal meets any phase of the timers
        before = epoch(leader.out)
        leader.process.send_signal(number)
        began = time.monotonic()
        wait(lambda: epoch(standby.out) > before)
        led_s = time.monotonic() - began
        wait(lambda: newest(standby.out)[0] > before)
        made_s = time.monotonic() - began
        leader.process.kill()
        leader.process.wait()
        self.leader = standby
        return led_s, made_s

    def _aggregator(self) -> Aggregator:
        out = self._folder / f"host-{self._started if self._replicates else 0}" / "out"
        flags = ["--replicate"] if self._replicates else []
        process, log = self._start("aggregator", str(self._file), "--out", str(out), *flags)
        return Aggregator(process, log, out)

    def _start(self, *arguments: str) -> tuple[subprocess.Popen[bytes], Path]:
        log = self._folder / f"{self._started}.log"
        self._started += 1
        command = [*FLUFFLE, *arguments, "--broker", self._url]
        with log.open("wb") as file:
            process = subprocess.Popen(command, stdout=file, stderr=file)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process, log


def epoch(out: Path) -> int:
    """Returns the newest epoch in the ledger."""
    return _ask(out, "SELECT value FROM meta WHERE key = 'epoch'")[0]


def newest(out: Path) -> tuple[int, ...]:
    """Returns the epoch and the number of the newest version."""
    return _ask(out, "SELECT epoch, version FROM versions ORDER BY version DESC")


def wait(true: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not true():
        if time.monotonic() > deadline:
            sys.exit(f"nothing happened for {PATIENCE_S:.0f} s")
        time.sleep(0.01)


def _ask(out: Path, sql: str) -> tuple[int, ...]:
    try:
        with closing(sqlite3.connect(f"file:{out}/ledger.sqlite?mode=ro", uri=True)) as db:
            row = db.execute(sql).fetchone()
    except sqlite3.Error:  # the ledger does not exist yet
        row = None
    return tuple(map(int, row)) if row else (0, -1)


def print_rows(replicates: bool, repeats: dict[signal.Signals, int]) -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        federation = Federation(folder, stack.enter_context(Node()).url, replicates, stack)
        for number, times in repeats.items():
            if taken := [federation.lose_leader(number) for _ in range(times)]:
                led, made = map(_spread, zip(*taken, strict=True))
                flag = ", with `--replicate`" if replicates else ""
                print(f"| {number.name}{flag} | {led} | {made} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=7)
    parser.add_argument(
        "--stops", type=int, default=3, help="the number of SIGSTOPs; each takes a minute"
    )
    options = parser.parse_args()
    print(f"{platform.machine()}, {os.cpu_count()} cores\n")
    print("| signal | new leader after | its first version after |")
    print("| --- | --- | --- |")
    for replicates in (False, True):
        print_rows(replicates, {signal.SIGKILL: options.kills, signal.SIGSTOP: options.stops})


def _spread(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.1f} s ({min(values):.1f} to {max(values):.1f})"


if __name__ == "__main__":
    main()
