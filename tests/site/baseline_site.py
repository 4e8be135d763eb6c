"""A site with a logistic task, which trains once and gets the last version."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp
from fluffle.site.gate.gate import Gate
from fluffle.site.service.service import SiteService
from fluffle.worker.tasks import registry as tasks
from tests.site.policies import policy_of

TASK = """
import numpy as np
import fluffle as fl


class Risk(fl.ArrayTask):
    def dataset(self):
        with np.load(self.data_dir / "patients.npz") as rows:
            return rows["x"][:12], rows["y"][:12]

    def test(self):
        with np.load(self.data_dir / "patients.npz") as rows:
            return rows["x"][12:], rows["y"][12:]

    def weights(self):
        return {"w": np.zeros(8)}

    def train(self, weights, client, rng, state):
        x, y = self.dataset()
        errors = 1 / (1 + np.exp(-x @ weights["w"])) - y
        return {"w": weights["w"] - x.T @ errors / len(y)}, len(y), {}, {}

    def test_scores(self, weights):
        return self.test()[0] @ weights["w"]

    def evaluate(self, weights, test_indices=slice(None)):
        scores, y = self.test_scores(weights)[test_indices], self.test()[1][test_indices]
        auc = np.mean(scores[y == 1, None] > scores[y == 0])
        return {"accuracy": np.mean((scores > 0) == y), "auc": auc}


class Whole(Risk):
    def evaluate(self, weights):
        return super().evaluate(weights)
"""
RNG = np.random.default_rng(0)
X = RNG.normal(size=(412, 8))
Y = (X.sum(axis=1) + RNG.logistic(size=412) > 0).astype(int)
FEDERATED = np.ones(8)
VERSIONS = 5


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Path]:
    (tmp_path / "risk.py").write_text(TASK)
    np.savez(tmp_path / "patients.npz", x=X, y=Y)
    yield tmp_path
    tasks.set_local_task(None, None)


def serve(site: Path, policy: dict[str, Any], task: str = "Risk") -> list[Envelope]:
    """Train once, and get the last version. Returns the site's messages."""
    tasks.set_local_task(f"{site / 'risk.py'}:{task}", site)
    tables = {
        "task": {"name": f"risk.py:{task}", "clients": 0},
        "participation": {"residents": ["lab"], "identity": "none"},
    }
    plan = Plan.of(Experiment.model_validate(tables), "delta")
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    leader.lead(1)
    leader.consume(10)

    def publish(version: int) -> None:
        run = RunStamp(run_id="run", run_started=1, epoch=1)
        tensors = {"trainable/w": FEDERATED.copy()}
        final = version == VERSIONS
        model = GlobalModel(run=run, version=version, final=final, plan=plan, tensors=tensors)
        leader.publish_model(Envelope.of(model))

    publish(0)
    gate = Gate(broker.worker("lab", 0), policy_of(policy))
    SiteService(gate, "lab", models_folder=site, on_turn=lambda _: publish(VERSIONS)).run()
    sent = [delivery.envelope for delivery in iter(lambda: leader.receive(0), None)]
    # How often the site says that it is at work depends on the machine's speed.
    return [one for one in sent if getattr(one.message(), "kind", "") != "training"]
