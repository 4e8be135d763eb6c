"""Measures how soon all workers do useful work after a crash of the broker and the aggregator.

A training is useful if a version contains its update. All times run from the moment at which the
restarted broker accepts a login.
"""

import argparse
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from measure import epoch, newest, wait

from fluffle.broker.admin.private_server import Node

EXPERIMENT = """
experiment.versions = 1000000
task.name = "task.py:Pauses"
task.clients = {clients}
participation.mode = "cohort"
aggregation.strategy = "fedavg"
evaluation.every_updates = 0
"""
#: A training is a pause, so that the workers leave the cores to the broker and the aggregator.
TASK = """
import os, time
import numpy as np
import fluffle as fl

class Pauses(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(4, "float32")}

    def client_indices(self, client):
        return np.arange(20)

    def train(self, weights, client, rng, state):
        metrics = {"loss": 0.0, "pid": os.getpid(), "began": time.time()}
        time.sleep(1)
        return {"w": weights["w"] + 1}, 20, metrics, state

    def evaluate(self, weights):
        return {"loss": 0.0}
"""


def first_trainings(out: Path, since: float) -> dict[float, float]:
    """Returns, by each worker's pid, the seconds until its first useful training began."""
    with closing(sqlite3.connect(f"file:{out}/ledger.sqlite?mode=ro", uri=True)) as db:
        rows = db.execute(
            "SELECT metrics FROM updates WHERE disposition = 'counted' AND version > 0"
        ).fetchall()
    trainings = sorted((json.loads(row[0]) for row in rows), key=lambda one: -one["began"])
    return {one["pid"]: one["began"] - since for one in trainings if one["began"] > since}


def measure(python: str, workers: int, down_s: float) -> tuple[float, float, float]:
    """Returns the seconds until the aggregator leads, one worker trains, and all workers train."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "task.py").write_text(TASK)
        (folder / "experiment.toml").write_text(EXPERIMENT.format(clients=3 * workers))
        node = stack.enter_context(Node())
        out = folder / "out"

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            process = subprocess.Popen(
                [python, "-m", "fluffle", *arguments],
                cwd=folder,
                env=os.environ | {"FLUFFLE_BROKER": node.url, "FLUFFLE_TASK": "."},
                stdout=subprocess.DEVNULL,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        lead = ("aggregator", "experiment.toml", "--out", str(out))
        aggregator = start(*lead)
        for number in range(workers):
            start("worker", "--name", f"w{number}", "--slots", "1")
        wait(lambda: newest(out)[1] >= 1 and len(first_trainings(out, 0)) == workers)
        time.sleep(0.5)  # so that the crash meets every worker in a training
        before = epoch(out)
        aggregator.kill()
        node.kill()
        time.sleep(down_s)
        start(*lead)
        node.start()
        answered = time.time()
        wait(lambda: epoch(out) > before)
        led_s = time.time() - answered
        wait(lambda: len(first_trainings(out, answered)) == workers)
        trained_s = first_trainings(out, answered).values()
        return led_s, min(trained_s), max(trained_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "pythons",
        nargs="*",
        default=[sys.executable],
        metavar="PYTHON",
        help="the Python of each installation of Fluffle to measure (default: this one)",
    )
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--down", type=float, default=20.0, help="the seconds until the restart")
    parser.add_argument("--runs", type=int, default=1, help="each takes about a minute")
    options = parser.parse_args()
    print("| Python | leader after | first worker after | all workers after |")
    print("| --- | --- | --- | --- |")
    for python in options.pythons * options.runs:
        times = measure(str(Path(python).absolute()), options.workers, options.down)
        print(f"| {python} |", *(f"{seconds:.1f} s |" for seconds in times), flush=True)


if __name__ == "__main__":
    main()
