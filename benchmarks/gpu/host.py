"""``host.py [MB …]``: how many clients a simulation passes in a second if training costs nothing.

What remains is the host's work for an update that does not stay on a GPU: one copy for the task,
the checks, the sum and the ledger.
"""

import sys
import tempfile
import time
from typing import Any

import numpy as np

import fluffle as fl

COHORT = 50
TENSORS = 20
ROUNDS = 20
#: In the first rounds, the process still takes new memory from the system.
WARM_ROUNDS = 4


def rate(megabytes: float, **keys: Any) -> float:
    size = int(megabytes * 1e6 / 4 / TENSORS)
    began: dict[int, float] = {}

    class Free(fl.ArrayTask):
        def weights(self):
            return {f"w{i}": np.zeros(size, np.float32) for i in range(TENSORS)}

        def client_indices(self, client):
            return np.arange(50)

        def train(self, weights, client, rng, state, version):
            began.setdefault(version, time.perf_counter())
            for array in weights.values():
                array[:100] += 0.001
            return weights, 50, {"loss": 1 / (1 + version)}, {}

        def evaluate(self, weights):
            return {"loss": 0.0}

    with tempfile.TemporaryDirectory() as folder:
        # The version before the last may save a checkpoint.
        keys |= {"versions": ROUNDS + 2, "out": f"{folder}/run"}
        fl.run(task=Free, clock="virtual", progress=False, **keys)
    return COHORT * (ROUNDS - WARM_ROUNDS) / (began[ROUNDS] - began[WARM_ROUNDS])


if __name__ == "__main__":
    print("| model | sampled rounds of FedAvg | the default, all train |\n| --- | --- | --- |")
    sampled = {"clients": 1000, "mode": "cohort", "sampling_rate": COHORT / 1000}
    for mb in map(float, sys.argv[1:] or (0.65, 6.5)):
        rounds = rate(mb, strategy="fedavg", **sampled)
        print(f"| {mb} MB | {rounds:.0f} | {rate(mb, clients=COHORT):.0f} |", flush=True)
