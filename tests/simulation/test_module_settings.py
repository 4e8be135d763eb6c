"""Other processes train with the settings that a script has made in its modules."""

import json
import subprocess
import sys

import pytest

CONFIG = """
import enum, types
RATE = 1.0
TABLE = {"rate": 1.0}
options = types.SimpleNamespace(rate=1.0)
inner, is_loaded, data = 1.0, False, None

class Defaults:
    rate = 1.0

class Mode(enum.IntEnum):
    ONE = 1

def configure(value):
    global inner
    inner = value

def load():
    global is_loaded, data
    if not is_loaded:
        is_loaded, data = True, range(3)
    return inner * data[Mode.ONE]
"""
SCRIPT = """
import json
import numpy as np
import config
import fluffle as fl
from config import Defaults, load

config.RATE = 2.0
config.TABLE["rate"] = 3.0
config.options.rate = 4.0
Defaults.rate = 5.0
config.configure(6.0)

class Rates(fl.ArrayTask):
    def weights(self):
        return {"w": np.full(5, load(), "float32")}
    def client_indices(self, client):
        return np.arange(20)
    def train(self, weights, client, rng, state):
        self.rate = Defaults.rate
        rates = [config.RATE, config.TABLE["rate"], config.options.rate, self.rate, load()]
        return {"w": np.array(rates, "float32")}, 20, {}, {}
    def evaluate(self, weights):
        return {"loss": 0.0}

keys = {"strategy": "fedavg", "mode": "cohort", "versions": 1, "progress": False}
run = fl.run(task=Rates, clients=2, clock="virtual", workers=2, out="run", **keys)
print(json.dumps(run.model["w"].tolist()))
"""


def test_workers_read_what_the_script_has_set(tmp_path):
    (tmp_path / "config.py").write_text(CONFIG)
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == pytest.approx([2, 3, 4, 5, 6])
