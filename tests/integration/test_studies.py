"""A site that stays up while runs, tasks and decisions change, on a real broker."""

import json
from pathlib import Path

import numpy as np
import pytest

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.site import audit_log
from tests.cli import says
from tests.integration.processes import wait_until
from tests.integration.study_federation import TASK, Federation, refusals, status
from tests.integration.study_federation import wards as wards

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(400)]


def answer_of(out: str) -> float:
    """The weight of the run's last version, as the site has stored it."""
    kept = Path("lab-1/models", status(out)["run_id"])
    wait_until((kept / "report.json").exists)
    return float(np.load(kept / "model.npz")["w"][0])


def test_a_site_refuses_another_task_until_it_has_approved_it_and_after_it_has_withdrawn(
    wards: Federation,
) -> None:
    # Given a site that stays up after a run of its own task
    folder = wards.site("lab-1", "../old.py:Ward")
    site = wards.start("site", "join", folder, "--stay")
    assert wards.lead("old", "first").wait() == 0
    # When a run names another task with the same shapes, then the centre sees the refusal
    lead = wards.lead("new", "second")
    wait_until(lambda: "but this machine has old.py:Ward" in refusals("second"), lead, site)
    assert "lab-1 cannot take part: the run's task is new.py:Ward" in lead.output
    assert status("second")["updates_counted"] == 0
    # When the site approves it meanwhile, then the waiting run gets the new task's updates
    study = wards.propose("new")
    wait_until(lambda: study[:12] in says("site", "studies", folder), lead, site)
    says("site", "approve", folder, study, "--data", folder / "data")
    assert lead.wait() == 0, lead.output
    assert (answer_of("first"), answer_of("second")) == (1, 2)
    # When the site withdraws during a training, then not even its result leaves
    (folder / "data/has-begun").unlink()
    (folder / "data/hold").touch()
    lead = wards.lead("new", "third")
    wait_until((folder / "data/has-begun").exists, lead, site)
    says("site", "withdraw", folder, study, "--reason", "consent ended")
    (folder / "data/hold").unlink()
    wait_until(lambda: "the site has withdrawn the study new" in refusals("third"), lead, site)
    withdrawn = {"lab-1": {"state": "withdrawn", "reason": "consent ended"}}
    wait_until(lambda: wards.answers() == withdrawn, site)
    log = list(audit_log.read(folder / "audit.jsonl"))
    updates = [e for e in log if e["what"] == "sending" and e["type"] == "client-update"]
    assert status("third")["run_id"] not in {update["run_id"] for update in updates}
    assert [e["state"] for e in log if e["what"] == "decision"] == ["approved", "withdrawn"]
    # The task writes into its data folder, so the site may read it again within a run
    runs = {e["run_id"]: (e["task"], e.get("study")) for e in log if e["what"] == "run"}
    assert [*runs.values()] == [("old.py:Ward", None), *2 * [("new.py:Ward", study)]]


def test_a_site_without_a_task_waits_for_its_approval(wards: Federation) -> None:
    lead = wards.lead("new", "out")
    folder = wards.site("lab-1")
    study = wards.propose("new")
    site = wards.start("site", "join", folder)
    wait_until(lambda: "waits for the site's decision" in refusals("out"), lead, site)
    says("site", "approve", folder, study, "--data", folder / "data")
    assert (lead.wait(), site.wait()) == (0, 0), site.output
    assert answer_of("out") == 2


@pytest.mark.nightly
def test_workers_and_evaluators_refuse_another_task(wards: Federation) -> None:
    lead = wards.lead(
        "new", "out", "--set", "task.clients=1", "--set", "evaluation.every_updates=1"
    )
    old = (*wards.place, "--task", "old.py:Ward")
    evaluator = wards.start("evaluator", *old, "--name", "judge")
    assert evaluator.wait() == 2
    wait_until(lambda: "judge cannot take part: the run's task is new.py:Ward" in lead.output, lead)
    wards.start("worker", *old)
    wait_until(lambda: "but this machine has old.py:Ward" in refusals("out"))
    assert status("out")["updates_counted"] == 0


def test_an_evaluator_may_start_before_a_run_continues_with_changed_code(wards: Federation) -> None:
    def losses() -> list[float]:
        with open_ledger(Path("out")) as ledger:
            rows = ledger.query("SELECT metrics FROM evaluations")
        return [json.loads(metrics)["loss"] for (metrics,) in rows]

    # Given a stopped run whose model the broker has kept, and an edit of its task
    keys = ("--set", "task.clients=1", "--set", "evaluation.every_updates=1")
    command = ("evaluator", *wards.place, "--task", "new.py:Ward")
    lead = wards.lead("new", "out", *keys)
    worker = wards.start("worker", *command[1:])
    wait_until(lambda: "joined run" in worker.output, lead, worker)
    for process in (worker, lead):
        process.kill()
        process.wait()
    Path("new.py").write_text(TASK.replace("ANSWER", "3").replace("1.0", "0.25"))
    # When the evaluator is there first
    evaluator = wards.start(*command)
    wait_until(lambda: "waits for the next model" in evaluator.output, evaluator)
    lead = wards.lead("new", "out", *keys, "--accept-changes")
    # Then it measures with the new code
    wait_until(losses, lead, evaluator)
    assert losses() == [0.25]
    assert "cannot take part" not in lead.output


@pytest.mark.nightly
def test_a_site_can_turn_proposals_off(wards: Federation) -> None:
    wards.propose("new")
    folder = wards.site("lab-1", "../old.py:Ward", "[studies]\nproposals = false\n")
    site = wards.start("site", "join", folder, "--stay")
    refused = {"lab-1": {"state": "refused", "reason": "the site takes no proposals"}}
    wait_until(lambda: wards.answers() == refused, site)
    assert not (folder / "studies").exists()
