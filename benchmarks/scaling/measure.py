"""Measures how a simulation scales with processes and with Dask's workers; prints a table.

python benchmarks/scaling/measure.py [--workers 8] [--updates 400]

A training sleeps instead of computing, so the number of cores does not limit the result.
"""

import argparse
import logging
import tempfile
import time

import numpy as np
from distributed import LocalCluster

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger

SLEEP_S = 0.2
#: The size of the network in experiments/small-clients.toml.
WEIGHTS = 101_770
#: For each kind of run: its settings, and the updates of a version.
KINDS = {
    "FedAvg, 40 in a round": (
        {"mode": "cohort", "sampling_rate": 0.04, "strategy": "fedavg", "deadline_s": 600},
        40,
    ),
    "FedBuff, 100 in flight": (
        {"mode": "concurrent", "concurrency": 100, "strategy": "fedbuff", "quorum": 10},
        10,
    ),
}


class Sleeps(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(WEIGHTS, np.float32)}

    def client_indices(self, client):
        return np.arange(60)

    def train(self, weights, client, rng, state):
        time.sleep(SLEEP_S)
        return {"w": weights["w"] + 0.01 * (1 - weights["w"])}, 60, {}, {}

    def evaluate(self, weights):
        return {"loss": np.square(weights["w"] - 1).mean()}


def rate(kind: str, updates: int, **where: object) -> float:
    """Returns the updates per second after the first version, and so without the start."""
    settings, per_version = KINDS[kind]
    with tempfile.TemporaryDirectory() as folder:
        run = fl.run(
            {"devices": {"delay": "exponential", "delay_s": 2.0}},
            task=Sleeps,
            clients=1000,
            versions=1 + max(1, updates // per_version),
            out=f"{folder}/run",
            clock="virtual",
            progress=False,
            **settings,
            **where,
        )
        with open_ledger(run.folder) as ledger:
            made = ledger.query("SELECT made_at, updates FROM versions WHERE version ORDER BY 1")
    return sum(count for _, count in made[1:]) / (made[-1][0] - made[0][0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--updates", type=int, default=400)
    told = parser.parse_args()
    workers = told.workers
    print(f"| updates per second | 1 process | {workers} processes | {workers} Dask workers |")
    print("| --- | --- | --- | --- |")
    with LocalCluster(
        n_workers=workers,
        threads_per_worker=1,
        host="127.0.0.1",
        scheduler_kwargs={"dashboard": False, "dashboard_address": "127.0.0.1:0"},
        silence_logs=logging.CRITICAL,
    ) as cluster:
        for kind in KINDS:
            one = rate(kind, told.updates // 4, workers=1)
            places = ({"workers": workers}, {"cluster": cluster})
            many = [rate(kind, told.updates, **where) for where in places]
            cells = [f"{found:.1f} ({found / one:.1f} ×)" for found in many]
            print(f"| {kind} | {one:.2f} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
