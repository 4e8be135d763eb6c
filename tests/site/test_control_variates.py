"""What a site's people see and decide about SCAFFOLD, and what is never proposed to them."""

from pathlib import Path
from typing import Any

import pytest

from fluffle.organiser.studies.proposals import study_of
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.site.policy.description import disclosure_lines
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.store import StudyStore
from tests.cli import says
from tests.integration.processes import Started
from tests.integration.three_sites import TASKS, TRAINING
from tests.site.policies import write_policy

NOISE = {"clip_norm": 1.0, "noise_std": 1.0}
STEPS = [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 1.0}]
NAMED = {"may_leave": ["trainable/*", "control/*"]}
ORDERS = """
class Orders:
    sends = "delta"
    def init(self, weights): ...
    def accept(self, state, update, staleness): ...
    def step(self, state): ...
    def for_client(self, state, client): ...
"""


def experiment(strategy: str = "scaffold", task: str = "Layers") -> Experiment:
    return Experiment.model_validate(
        {
            "task": {"name": f"tasks.py:{task}", "clients": 0},
            "participation": {"residents": ["site-1"], "mode": "cohort"},
            "training": TRAINING,
            "aggregation": {"strategy": strategy},
            "update": STEPS,
        }
    )


PLAN = Plan.of(experiment(), "delta", "control-variate-II")


@pytest.fixture
def code(tmp_path: Path) -> Path:
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "orders.py").write_text(ORDERS)
    return tmp_path


def test_only_an_approval_of_scaffold_covers_it(code: Path) -> None:
    assert study_of(experiment(), code, "Why").other_settings(PLAN) == []
    plain = study_of(experiment("fedavg"), code, "Why")
    assert plain.other_settings(PLAN) == ["aggregation.strategy"]


@pytest.mark.parametrize(
    ("rules", "leaves"),
    [
        ({}, True),
        ({"tensors": {"may_leave": ["trainable/*"]}}, False),
        ({"steps": {"clip_norm": 1.0}}, False),
        ({"steps": NOISE, "tensors": NAMED}, True),
        ({"steps": NOISE, "tensors": NAMED, "privacy": {"epsilon": 99.0}}, False),
    ],
)
def test_a_policy_says_what_it_does(rules: dict[str, Any], leaves: bool) -> None:
    policy = SitePolicy.model_validate(rules)
    assert ("control variate" in policy.objection_to(PLAN)) != leaves
    assert any("control variate" in line for line in disclosure_lines(policy)) == leaves


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_the_review_and_the_check_show_the_variate(code: Path) -> None:
    site = code / "site-1"
    site.mkdir()
    (site / "site.toml").write_text('name = "site-1"\nbroker = "amqp://localhost"\n')
    write_policy(site)
    study = study_of(experiment(), code, "Why")
    StudyStore(site).keep(study)
    assert "control variate leaves" in says("site", "studies", site, study.sha256)
    says("site", "approve", site, study.sha256, "--data", site)
    words = ["site", "check", "--offline", str(site), "--study", study.sha256]
    check = Started(words, code / "check.log")
    assert check.wait() == 0, check.output
    assert "control/0  float32 [4, 1]" in check.output


@pytest.mark.parametrize(
    ("strategy", "why"), [("orders.py:Orders", "sites have no turns"), ("feddyn", "an ArrayTask")]
)
def test_what_no_site_can_run_is_not_proposed(code: Path, strategy: str, why: str) -> None:
    with pytest.raises(UserError, match=why):
        study_of(experiment(strategy, "Arrays"), code, "Why")
