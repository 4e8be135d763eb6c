"""While a round waits for a slow site, the others spend nothing more."""

import queue
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.aggregator.coordinator.publishing import ASK_AGAIN
from fluffle.schemas.study.proposals import BUDGET_SPENT
from fluffle.site.gate.gate import Gate
from fluffle.site.service.service import SiteService
from fluffle.worker.tasks import registry
from tests.aggregator.scripted_sites import SiteFederation
from tests.site.policies import policy_of

pytestmark = pytest.mark.slow

TASK = """
import numpy as np
from fluffle import ArrayTask


class Step(ArrayTask):
    def weights(self):
        return {"w": np.zeros(3, np.float32)}

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 0.1}, 50, {}, None

    def evaluate(self, weights):
        return {"loss": 1.0}
"""
POLICY = {"steps": {"clip_norm": 1.0, "noise_std": 1.0}, "privacy": {"epsilon": 100.0}}
DEADLINE_S = 10.0
#: An update of this run costs (2 * 1 / 1)^2 / 2.
RHO = 2.0


class Site:
    """A real site in a thread."""

    def __init__(self, federation: SiteFederation, name: str, policy: Any = POLICY) -> None:
        self.gate = Gate(federation.broker.worker(name, 0), policy_of(policy))
        self._models: queue.Queue[Any] = queue.Queue()
        self._answers: queue.Queue[Any] = queue.Queue()
        self._service = SiteService(
            self.gate,
            name,
            stay=policy is not POLICY,
            on_model=lambda model, size: self._models.put((model.version, model.attempt)),
            on_turn=self._answers.put,
        )
        self._thread = threading.Thread(target=self._service.run, daemon=True)
        self._thread.start()

    def hears(self, version: int, attempt: int) -> None:
        while self._models.get(timeout=120) != (version, attempt):
            pass

    def next_update(self) -> str:
        return str(self._answers.get(timeout=120).update_id)

    def stop(self) -> None:
        self._service.stop()
        self._thread.join(120)


def test_only_the_missing_site_trains_for_a_further_attempt(tmp_path: Path) -> None:
    # Given a round that has the update of one site
    (tmp_path / "step.py").write_text(TASK)
    registry.set_local_task(f"{tmp_path / 'step.py'}:Step", None)
    federation = SiteFederation(
        tmp_path / "run",
        ["fast", "slow"],
        initial={"trainable/w": np.zeros(3, np.float32)},
        training={},
        aggregation={"strategy": "fedavg", "deadline_s": DEADLINE_S, "on_deadline": "extend"},
        update=[{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 1.0}],
    )
    fast = Site(federation, "fast")
    assert fast.next_update() == "run:fast:v0.0"
    federation.settle()
    # When the aggregator asks again, and only then the other site comes
    for _ in range(ASK_AGAIN):
        federation.wait(DEADLINE_S)
    fast.hears(0, 1)
    slow = Site(federation, "slow")
    assert slow.next_update() == "run:slow:v0.1"
    federation.settle()
    # Then the first site has paid for one update of each version
    assert fast.next_update() == "run:fast:v1.0"
    for site in (fast, slow):
        site.stop()
    assert fast.gate.rho == pytest.approx(2 * RHO)


def test_a_site_says_again_that_its_budget_is_spent_if_the_event_is_lost(tmp_path: Path) -> None:
    steps = [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 1.0}]
    federation = SiteFederation(tmp_path, ["a"], update=steps)
    site = Site(federation, "a", POLICY | {"privacy": {"epsilon": 0.1}})
    while (lost := federation.port.receive(120).envelope.message()).kind != "unable":
        pass
    assert lost.reason == BUDGET_SPENT
    federation.wait(DEADLINE_S)
    site.hears(0, 1)
    site.stop()
    federation.settle()
    federation.wait(15)
    assert federation.service.outcome == "failed"
