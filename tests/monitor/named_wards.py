"""A task whose clients have names, and whose model gets worse after version 3."""

from pathlib import Path

NAMES = [
    f"University Hospital of the North, <b>Ward {n}</b> for Internal Medicine and Cardiology"
    for n in range(2)
] + [f"Ward {n}" for n in range(2, 20)]
#: Version v has the weight v. Both accuracies of version 3 lie exactly between two roundings.
TASK = f"""
import time
from pathlib import Path

import numpy as np

import fluffle as fl
from fluffle.worker.data.described_arrays import Description, described

HERE = Path(__file__).parent


class Wards(fl.ArrayTask):
    def dataset(self):
        return fl.Examples(np.zeros((self.clients, 1)), np.zeros(self.clients, int))

    def owners(self):
        return described(np.arange(self.clients), Description(clients={tuple(NAMES)!r}))

    test, test_owners = dataset, owners

    def weights(self):
        return {{"w": np.zeros(1)}}

    def train(self, weights, client, rng, state):
        version = round(float(weights["w"][0]))
        if (HERE / "slow").exists():
            time.sleep(0.1)
            while version and not (HERE / f"evaluated-{{version}}").exists():
                time.sleep(0.02)
        return {{"w": weights["w"] + 1}}, 1, {{}}, {{}}

    def evaluate(self, weights, test_indices=None):
        if test_indices is not None and len(test_indices) == 1:
            return {{"accuracy": 0.5 + test_indices[0] / 100, "loss": 1.0}}
        version = round(float(weights["w"][0]))
        (HERE / f"evaluated-{{version}}").touch()
        is_best = version == 3
        return {{
            "validation_accuracy": 0.90625 if is_best else 0.5,
            "accuracy": 0.84625 if is_best else 0.4375,
            "loss": 1.0,
        }}
"""


def write_wards(folder: Path, clients: int, versions: str = "patience = 3") -> Path:
    """Returns the experiment's file. While the folder has a file ``slow``, turns take time, and
    wait for the evaluator, which would otherwise skip versions.
    """
    (folder / "wards.py").write_text(TASK)
    (folder / "wards.toml").write_text(
        f"experiment = {{{versions}}}\n"
        f'task = {{name = "wards.py:Wards", clients = {clients}}}\n'
        'partition.kind = "natural"\n'
        'participation.mode = "cohort"\n'
        'aggregation = {strategy = "fedavg", keep_versions = 1000}\n'
        f"evaluation.every_updates = {clients}\n"
    )
    return folder / "wards.toml"
