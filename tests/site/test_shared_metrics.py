"""Which metrics of held-out examples the gate lets out."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import ClientUpdate, Evaluation, Experiment, Plan, RunStamp
from fluffle.schemas.wire.headers import NO_EVALUATIONS
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.budgets import Budgets
from fluffle.site.gate.content_checks import ContentChecker
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.approved_usage import approval_fields
from fluffle.site.studies.store import Decision
from fluffle.site.studies.task_choice import ChosenTask
from fluffle.site.training_process.protocol import TaskSource

METRICS = {"accuracy": 0.5, "loss": 1.0}


def offered(folder: Path, policy: dict[str, Any], examples: int = 10) -> tuple[Gate, Any, Any]:
    """Returns the gate, the audit log's line about the metrics, and the metrics that arrived."""
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    leader.lead(1)
    leader.consume(10)
    audit = AuditLog(folder / "audit.jsonl")
    gate = Gate(broker.worker("lab", 0), SitePolicy.model_validate(policy), audit)
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    message = Evaluation(run=run, version=1, worker="site:lab", metrics=METRICS, examples=examples)
    gate.submit(Envelope.of(message))
    line = [*audit.entries()][1]
    audit.close()
    delivery = leader.receive(0)
    return gate, line, delivery and delivery.envelope.message().metrics


@pytest.mark.parametrize(
    ("policy", "examples", "why"),
    [
        ({}, 10, "has no [evaluation]"),
        ({"metrics": {"may_leave": ["*"]}}, 10, "has no [evaluation]"),
        ({"evaluation": {}}, 9, "has only 9"),
        ({"evaluation": {}}, 0, "does not say how many"),
        ({"evaluation": {"may_leave": ["auc"]}}, 10, "names none of the task's metrics"),
    ],
)
def test_nothing_leaves_unless_the_policy_allows_it(
    tmp_path: Path, policy: dict[str, Any], examples: int, why: str
) -> None:
    _, line, arrived = offered(tmp_path, policy, examples)
    assert (line["what"], arrived) == ("withheld", None)
    assert why in line["why"]


def test_the_log_has_what_left_and_the_metrics_use_up_no_update(tmp_path: Path) -> None:
    policy = {"evaluation": {"may_leave": ["acc*"]}, "traffic": {"updates_an_hour": 1}}
    gate, line, arrived = offered(tmp_path, policy)
    assert (line["what"], line["content"]["metrics"]) == ("sending", arrived)
    assert arrived == {"accuracy": 0.5}
    assert gate.is_open


def test_metrics_are_bounded_in_range_digits_and_number() -> None:
    numbers = SitePolicy.model_validate({"numbers": {"largest": 10.0, "per_message": 3}}).numbers
    metrics = {"loss": 267.0, "accuracy": 0.876543, "tiny": 1e-20, "fourth": 1.0}
    assert numbers.bounded(metrics) == {"accuracy": 0.877, "tiny": 0.0}


def test_an_update_says_when_the_approved_evaluations_are_used_up() -> None:
    approval = Decision(state="approved", study="a" * 64, decided_at=1.0, by="me", evaluations=1)
    task = ChosenTask(RunTask("run", "study", "a" * 64), TaskSource(), approval)
    plans = {("run", 0, 0): Plan.of(Experiment(), "delta")}
    budgets = Budgets(lambda: 1.0)
    policy = SitePolicy.model_validate({"evaluation": {}})
    checker = ContentChecker(policy, task, budgets, plans, None)
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    origin = {"update_id": "u", "client": "lab", "worker": "lab", "turn": 1, "base_version": 0}
    tensors = {"trainable/w": np.ones(2, np.float32)}
    update = ClientUpdate(run=run, **origin, sends="delta", examples=10, tensors=tensors)
    evaluation = Evaluation(run=run, version=0, worker="site:lab", metrics=METRICS, examples=10)

    assert NO_EVALUATIONS not in checker.check(Envelope.of(update))[1].headers
    budgets.count(Envelope.of(evaluation), **approval_fields(approval))
    assert NO_EVALUATIONS in checker.check(Envelope.of(update))[1].headers
