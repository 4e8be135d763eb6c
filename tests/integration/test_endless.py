"""An endless run on RabbitMQ, with drift, kills and a machine that sends nonsense."""

import json
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from fluffle.commands.status import folder_status
from tests.integration.processes import Start, Started, verified, wait_until
from tests.node import Node

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(900)]

TASK = """
import numpy as np
import fluffle as fl

class Shop(fl.ArrayTask):
    def parts(self):
        return fl.read_csv(self.data_dir, target="y", features=["a", "b"]).split(test=0.25)

    def dataset(self):
        return self.parts()[0].examples

    def test(self):
        return self.parts()[1].examples

    def weights(self):
        return {"w": np.zeros(2, "float32")}

    def train(self, weights, client, rng, state):
        x, y = self.dataset()[:2]
        error = x @ weights["w"] - y.reshape(-1)
        weights["w"] -= 0.5 * x.T @ error / len(x)
        if client == "broken":
            weights["w"] += rng.choice([-50, 50], 2)
        return weights, len(x), {"loss": float(np.mean(error**2))}, None

    def evaluate(self, weights, test_indices=slice(None)):
        x, y = (part[test_indices] for part in self.test()[:2])
        return {"loss": float(np.mean((x @ weights["w"] - y.reshape(-1)) ** 2))}
"""
EXPERIMENT = """
experiment.versions = "endless"
task = { name = "task.py:Shop", clients = 0 }
participation = { residents = ["north", "south", "west"], identity = "none" }
evaluation.every_updates = 1
"""
MACHINES = ("north", "south", "west")
#: Seven processes start, and make dozens of versions.
PATIENCE_S = 400.0


@pytest.mark.nightly
def test_every_machine_has_a_good_model_whatever_happens(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    rng = np.random.default_rng(0)
    run, task, experiment = tmp_path / "run", tmp_path / "task.py", tmp_path / "e.toml"
    task.write_text(TASK)
    experiment.write_text(EXPERIMENT)
    place = ("--broker", rabbitmq.url, "--federation", federation)
    links = [run / "current", *(tmp_path / f"state/current/{one}@{federation}" for one in MACHINES)]
    tables: list[NDArray[np.float64]] = []

    def append(name: str, rows: int, slopes: list[float]) -> None:
        x = rng.normal(size=(rows, 2))
        table = np.c_[x, x @ slopes + rng.normal(0, 0.2, rows)]
        tables.extend([table] if name in MACHINES else [])
        with (tmp_path / f"{name}.csv").open("a") as file:
            np.savetxt(file, table, "%.4f", ",", header="" if file.tell() else "a,b,y", comments="")

    def own(name: str) -> tuple[object, ...]:
        return *place, "--task", f"{task}:Shop", "--data", tmp_path / f"{name}.csv"

    def machine(name: str) -> Started:
        return start("worker", "--client-id", name, *own(name), "--state", tmp_path / "state")

    def all_are_good() -> bool:
        if not all(link.exists() for link in links):
            return False
        models = [np.load(link / "model.npz")["w"] for link in links]
        assert np.abs(models).max() < 5, "a model is the nonsense"
        rows = np.concatenate(tables)
        central, *_ = np.linalg.lstsq(rows[:, :2], rows[:, 2], rcond=None)
        least, *errors = (np.mean((rows[:, :2] @ w - rows[:, 2]) ** 2) for w in (central, *models))
        return max(errors) <= 1.2 * least and "The run rests" in folder_status(run)["waits"]

    # Given a run that has learnt the first rows
    for name in (*MACHINES, "broken", "evaluator"):
        append(name, 200, [2, 1])
    machines = {name: machine(name) for name in MACHINES}
    evaluator = start("evaluator", *own("evaluator"))
    centre = start("aggregator", experiment, *place, "--out", run)
    wait_until(all_are_good, centre, evaluator, *machines.values(), patience_s=PATIENCE_S)
    before = json.loads((run / "current/version.json").read_text())["version"]
    # When the data drift, a machine and the centre are killed, and a broken machine is added
    for name in (*MACHINES, "evaluator"):
        append(name, 2000, [-2, 1])
    wait_until(lambda: folder_status(run)["versions"] > before, centre)
    for victim in (machines["north"], centre):
        victim.kill()
        victim.wait()
    experiment.write_text(EXPERIMENT.replace('"west"', '"west", "broken"'))
    centre = start("aggregator", experiment, *place, "--out", run)
    machines |= {name: machine(name) for name in ("north", "broken")}

    # Then
    def has_recovered() -> bool:
        return all_are_good() and "too_long" in folder_status(run)["updates_rejected"]

    wait_until(has_recovered, centre, evaluator, *machines.values(), patience_s=PATIENCE_S)
    status = folder_status(run)
    assert [site["name"] for site in status["sites"] if not site["counted"]] == ["broken"]
    assert status["best_version"] > before
    assert status["metrics"]["loss"] < 3  # on the evaluator's first rows, it is about 13
    verified(start, run)
