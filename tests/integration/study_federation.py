"""A federation of real sites, to which an organiser proposes studies."""

import json
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.broker.admin.permissions import site_rights
from fluffle.broker.topology import Topology
from tests.cli import says
from tests.integration.processes import Start, Started, version
from tests.node import Node
from tests.site.policies import write_policy

#: A training waits while the file "hold" exists.
TASK = """
import time
import numpy as np
from fluffle import ArrayTask

class Ward(ArrayTask):
    def weights(self):
        return {"w": np.zeros(1, np.float32)}

    def train(self, weights, client, rng, state):
        (self.data_dir / "has-begun").touch()
        while (self.data_dir / "hold").exists():
            time.sleep(0.02)
        return {"w": np.full(1, ANSWER, np.float32)}, 10, {"loss": 1.0}, None

    def evaluate(self, weights):
        return {"loss": 1.0}
"""
EXPERIMENT = """
[experiment]
name = "NAME"
versions = 2
[task]
name = "NAME.py:Ward"
clients = 0
[participation]
residents = ["lab-1"]
[aggregation]
strategy = "fedavg"
on_deadline = "extend"
max_staleness = 0
[evaluation]
every_updates = 0
"""


@dataclass
class Federation:
    """The experiments "old" and "new", whose models have the same shapes, in the current folder."""

    start: Start
    node: Node
    name: str

    @property
    def place(self) -> tuple[str, ...]:
        return "--broker", self.node.url, "--federation", self.name

    def site(self, name: str, task: str = "", policy: str = "") -> Path:
        folder = Path(name).absolute()
        (folder / "data").mkdir(parents=True)
        self.node.ctl("add_user", name, "word")
        rights = site_rights(Topology(self.name), name)
        self.node.ctl("set_permissions", "-p", "/", name, *astuple(rights))
        url = f"amqp://{name}:word@{self.node.url.rpartition('@')[2]}"
        keys = {"name": name, "broker": url, "federation": self.name, "task": task}
        lines = [f'{key} = "{text}"\n' for key, text in {**keys, "data": "data"}.items()]
        (folder / "site.toml").write_text("".join(lines))
        write_policy(folder, policy)
        return folder

    def lead(self, experiment: str, out: str, *more: str) -> Started:
        words = (f"{experiment}.toml", *self.place, "--out", out, "--initial", "zero.npz")
        return self.start("aggregator", *words, *more)

    def propose(self, experiment: str, *more: str) -> str:
        words = (f"{experiment}.toml", *self.place, "--purpose", "To learn.", *more)
        return says("study", "propose", *words).split()[-1]

    def answers(self) -> dict[str, dict[str, str]]:
        """What the sites say about the last study."""
        return json.loads(says("study", "status", *self.place, "--json"))["studies"][-1]["sites"]


@pytest.fixture
def wards(
    server: Node, start: Start, federation: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Federation:
    monkeypatch.chdir(tmp_path)
    for name, answer in (("old", "1"), ("new", "2")):
        Path(f"{name}.py").write_text(TASK.replace("ANSWER", answer))
        Path(f"{name}.toml").write_text(EXPERIMENT.replace("NAME", name))
    np.savez("zero.npz", w=np.zeros(1, np.float32))
    return Federation(start, server, federation)


def status(out: str) -> dict[str, Any]:
    return json.loads(says("status", out, "--json"))["run"]


def refusals(out: str) -> str:
    """The reasons that ``fluffle status`` gives for sites without updates."""
    failed = status(out)["failed_clients"] if version(Path(out)) >= 0 else []
    return " ".join(client["reason"] for client in failed)
