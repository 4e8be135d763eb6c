"""Own machines with one encoding and a window go through a rollback, a hold and a new column."""

import time
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.commands.status import folder_status
from tests.aggregator.ledger.rollback_command import rollback
from tests.broker.users import api as api
from tests.broker.users import printed, url_of
from tests.cli import says
from tests.integration.processes import wait_until

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(600)]

TASK = """
from functools import cached_property
import numpy as np
import fluffle as fl

class Shop(fl.ArrayTask):
    @cached_property
    def parts(self):
        learnt = {"categories": ["kind"], "standardize": True, "fill": "mean"}
        return fl.read_csv(self.data_dir, target="y", features=FEATURES, **learnt).split(test=0.25)

    def dataset(self):
        return self.parts[0].examples

    def test(self):
        return self.parts[1].examples

    def weights(self):
        return {"w": np.zeros(self.dataset().x.shape[1], "float32")}

    def train(self, weights, client, rng, state):
        x, y = self.dataset()
        error = x @ weights["w"] - y
        weights["w"] -= 0.8 * x.T @ error / len(x)
        return weights, len(x), {"loss": float(np.mean(error**2))}, None

    def evaluate(self, weights, test_indices=slice(None)):
        x, y = (part[test_indices] for part in self.test())
        return {"loss": float(np.mean((x @ weights["w"] - y) ** 2))}
"""
EXPERIMENT = """
experiment.versions = "endless"
task = { name = "task.py:Shop", clients = 0, window = 400, encoding = "sites" }
participation.residents = ["north", "south"]
"""
#: Each machine has a category that the other lacks.
KINDS = {"north": ["a", "b"], "south": ["b", "c"]}


def table(name, effect, seed):
    rng = np.random.default_rng([seed, len(name), ord(name[0])])
    rows = pd.DataFrame({"kind": rng.choice(KINDS[name], 400), "price": rng.normal(500, 100, 400)})
    rows["rain"] = rng.normal(size=400)
    rows["y"] = effect * (rows.price - 500) / 100 + rows.kind.map({"a": 1, "b": 2, "c": 3})
    return rows.assign(y=rows.y + 0.5 * rows.rain + rng.normal(0, 0.1, 400)).round(3)


def error_of(folder, rows):
    """Uses the machine's files as another program would."""
    folder = folder.resolve()
    try:
        x = fl.read_inputs(rows.drop(columns="y"), like=folder / "model.encoding.json")
        return np.mean((x @ np.load(folder / "model.npz")["w"] - rows.y) ** 2)
    except OSError, fl.UserError:  # not there yet, or replaced meanwhile
        return np.inf


def test_machines_get_through_a_drift_a_rollback_and_a_new_column(
    start, server, api, federation, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    sites = [f"--site={name}" for name in KINDS]
    printed("users", "passwords", "--no-pool", "--federation", federation, *sites, "--api", api)
    running = {}

    def launch(user, *words):
        if old := running.get(user):
            old.kill()
            old.wait()
        place = "--broker", url_of(server, Path("passwords"), user), "--federation", federation
        running[user] = start(*words, *place)

    def write_task(folder, features):
        Path(folder).mkdir(exist_ok=True)
        Path(folder, "task.py").write_text(TASK.replace("FEATURES", repr(features)))

    def machine(name, features):
        write_task(name, features)
        own = "--task", f"{name}/task.py:Shop", "--data", f"{name}.csv", "--state", name
        launch(name, "worker", "--client-id", name, *own, "--stay")

    def centre(out, *more):
        launch("aggregator", "aggregator", "e.toml", "--out", out, *more)

    def append(effect, seed):
        for name in KINDS:
            table(name, effect, seed).to_csv(f"{name}.csv", mode="a", header=not seed, index=False)

    def error(name, effect):
        return error_of(Path(name, "current", f"{name}@{federation}"), table(name, effect, 99))

    def until(is_so):
        wait_until(is_so, *running.values(), patience_s=200)

    def learns(out, effect, most=0.33):  # the rain alone leaves an error of 0.26
        until(lambda: max(error(name, effect) for name in KINDS) < most)
        until(lambda: "The run rests" in folder_status(Path(out))["waits"])

    # Given a run that has learnt the first rows, with the categories of both machines
    Path("e.toml").write_text(EXPERIMENT)
    write_task(".", ["kind", "price"])
    append(1, 0)
    for name in KINDS:
        machine(name, ["kind", "price"])
    centre("first")
    learns("first", 1)
    good = time.strftime("%Y-%m-%d %H:%M:%S")
    time.sleep(1)
    # When the rows drift, then the window forgets the old ones
    append(-2, 1)
    learns("first", -2)
    health = folder_status(Path("first"))["health"]["north"]
    assert 270 < health["rows"] < 330
    assert health["unknown_categories"] == health["bad_rows"] == 0
    assert "uses version" in says("status", "first")
    # When the engineer goes back and holds, then the machines use the old model against their rows
    assert "held-out loss" in rollback("first")
    rollback("first", "--before", good, "--out", "again")
    centre("again", "--set=experiment.hold=true")
    until(lambda: max(error(name, 1) for name in KINDS) < 0.33)
    until(lambda: Path("again/current/version.json").exists())
    until(lambda: "The run is held" in folder_status(Path("again"))["waits"])
    assert folder_status(Path("again"))["versions"] == 0
    centre("again")
    learns("again", -2)
    # When a new column reaches one machine after the other, then the second keeps its model
    write_task(".", ["kind", "price", "rain"])
    centre("rain")
    machine("north", ["kind", "price", "rain"])
    until(lambda: error("north", -2) < 0.05)
    assert "rain" not in Path(f"south/current/south@{federation}/model.encoding.json").read_text()
    assert error("south", -2) < 0.33
