"""A run on a table of patients, and new patients for its predictions."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np

import fluffle as fl
from fluffle.plugins import user_code
from tests.worker.files.patient_table import ALL, by_pandas, patients

TASK = """
from functools import cached_property

import numpy as np

import fluffle as fl


class Linear(fl.ArrayTask):
    @cached_property
    def data(self):
        return fl.read_csv(self.data_dir / "t.csv", target="ill", **ARGUMENTS)

    def dataset(self):
        return self.data.examples

    def weights(self):
        return {"w": np.zeros(self.data.x.shape[1], np.float32)}

    def train(self, weights, client, rng, state):
        x, y = self.dataset()
        return {"w": np.linalg.lstsq(x, y, rcond=None)[0].astype(np.float32)}, len(y), {}, {}

    def evaluate(self, weights):
        return {"loss": float(np.square(self.predict(weights, self.data.x) - self.data.y).mean())}

    def predict(self, weights, x):
        return x @ weights["w"]
"""
NEW = patients(1).drop(columns="ill").iloc[:, ::-1]
EXPECTED = by_pandas(NEW, patients()).astype(np.float32)


def simulate(folder: Path, task: Any, **keys: Any) -> fl.Run:
    keys = {"clients": 2, "versions": 1, "slots": 1, "clock": "virtual", "progress": False} | keys
    return fl.run(task=task, out=folder / "run", **keys)


def next_day(run: fl.Run, **given: Any) -> fl.Run:
    """Opens a copy of the run, after the script's task is gone."""
    user_code._here.pop(run.experiment.task.name, None)
    return fl.load(shutil.copytree(run.folder, f"{run.folder}-copy", dirs_exist_ok=True), **given)


def parts() -> tuple[fl.ClientData, fl.ClientData]:
    train = fl.read_frame(patients(), target="ill", **ALL)
    return train, fl.read_frame(patients(2), target="ill", like=train)
