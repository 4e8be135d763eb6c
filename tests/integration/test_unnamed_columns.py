"""Machines whose task names no columns: each takes those of its file, and the centre compares."""

from pathlib import Path

import pytest

import fluffle as fl
from tests.integration.endings import ends
from tests.integration.processes import version, wait_until

TASK = """
import numpy as np
import fluffle as fl

class Means(fl.ArrayTask):
    def weights(self):
        return {"mean": np.zeros(2, np.float32)}
    def dataset(self):
        return fl.read_csv(self.data_dir, target="sales").examples
    def train(self, weights, client, rng, state):
        return {"mean": self.dataset()[0].mean(axis=0)}, 2, {}, None
    def evaluate(self, weights):
        return {}
"""
EXPERIMENT = """
experiment.versions = 1
evaluation.every_updates = 0
task = {name = "means.py:Means", clients = 0}
participation = {residents = ["north", "south", "west"], mode = "cohort"}
aggregation = {strategy = "fedavg", deadline_s = 600.0}
"""
TABLES = {
    "north": "price,warmth,sales\n1.5,10.5,0.5\n2.5,11.5,0.7\n",
    "south": "warmth,price,sales\n50.5,7.5,0.5\n51.5,8.5,0.7\n",
    "west": "sales,price,warmth\n0.5,3.5,20.5\n0.7,4.5,21.5\n",
}


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_a_machine_with_another_order_is_kept_out_and_told_why(
    start, rabbitmq, federation, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    Path("means.py").write_text(TASK)
    Path("means.toml").write_text(EXPERIMENT)
    place = ("--broker", rabbitmq.url, "--federation", federation)

    def machine(name):
        Path(f"{name}.csv").write_text(TABLES[name])
        own = ("--task", "means.py:Means", "--data", f"{name}.csv", "--state", name)
        return start("worker", "--client-id", name, *own, *place)

    centre = start("aggregator", "means.toml", "--out", "run", *place)
    north = machine("north")
    wait_until(lambda: "trained on" in north.output, north, centre)
    south = machine("south")
    why = 'south reads ["warmth", "price"], but north reads ["price", "warmth"]'
    wait_until(lambda: why in south.output, south, centre)
    assert version(Path("run")) == 0
    machine("west")
    ends(centre)
    assert fl.load("run").weights()["trainable/mean"].tolist() == [3, 16]
    assert south.output.count("was not counted") == 1
