"""A task that uses all that must reach another process, and that can misbehave on request."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

import fluffle as fl

#: Files beside the task control it. Each training leaves its process's id in the folder ``pids``.
TASK = """
import os, signal, time
from pathlib import Path
import numpy as np
from fluffle import ArrayTask

HERE = Path(__file__).parent

class Odd(Exception):
    def __init__(self, first, second):
        super().__init__(f"{first} and {second}")

def asked(name):
    return (HERE / name).exists()

class Drift(ArrayTask):
    def weights(self):
        return {"w": np.zeros((100, 30), np.float32), "count": np.zeros((), np.int64)}

    def client_indices(self, client):
        return np.arange(10 + int(client))

    def train(self, weights, client, rng, state, version):
        (HERE / "pids" / str(os.getpid())).touch()
        if version >= 2 and (asked("kill") or asked("kill-all") and client == "1"):
            if asked("kill-all") or first_to_see("kill"):
                os.kill(os.getpid(), signal.SIGKILL)
        while asked("hang"):
            time.sleep(0.05)
        if client == "1" and asked("break"):
            breakpoint()
        if client == "3" and version < 6:
            raise Odd("one", "two")
        turns = state.get("turns", 0) + np.ones(1, np.float32)
        noise = rng.normal(size=(100, 30)) + np.random.normal(size=(100, 30))
        weights["w"] += (0.5 * (1 - weights["w"]) + 0.01 * noise / turns).astype(np.float32)
        return weights, 10, {"loss": 1.0}, {"turns": turns}

    def evaluate(self, weights, state_of):
        turns = sum(state_of("0").get("turns", [0]))
        return {"loss": np.square(weights["w"] - 1).mean(), "turns": turns}

def first_to_see(name):
    try:
        (HERE / name).unlink()
    except FileNotFoundError:
        return False
    return True
"""

EXPERIMENT = """
[experiment]
versions = 12
[task]
name = "drift.py:Drift"
clients = 10
[training]
keep_state = true
[participation]
mode = "concurrent"
concurrency = 6
[aggregation]
strategy = "fedbuff"
quorum = 3
[devices]
delay = "exponential"
delay_s = 2.0
byzantine = 0.1
byzantine_scale = 0.1
"""


def write_drift(folder: Path, *asked: str) -> Path:
    """Returns the experiment's file."""
    (folder / "pids").mkdir(parents=True)
    (folder / "drift.py").write_text(TASK)
    for name in asked:
        (folder / name).touch()
    file = folder / "drift.toml"
    file.write_text(EXPERIMENT)
    return file


def simulate(folder: Path, *asked: str, **where: Any) -> fl.Run:
    file = write_drift(folder, *asked)
    return fl.run(file, out=folder / "run", clock="virtual", progress=False, **where)


def story(run: fl.Run) -> tuple[str, str, str]:
    """Returns the hash of the last version, the clients' errors, and all events."""
    events = (run.folder / "events.jsonl").read_text()
    return run.summary["weights_sha256"], str(run.summary["failed_clients"]), events


def pids(folder: Path) -> set[int]:
    return {int(file.name) for file in (folder / "pids").iterdir()}


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)
