"""A run that can never make another version ends with a cause and a remedy, and can go on."""

import pytest

from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.broker import Envelope
from fluffle.schemas import ClientFailed, Event
from fluffle.schemas.study.proposals import BUDGET_SPENT, REJECTED, TOO_FEW, USED_UP, WITHDRAWN
from tests.aggregator.scripted_sites import SiteFederation

MODES = pytest.mark.parametrize("mode", ["concurrent", "cohort"])


def needing_all(folder, mode="concurrent", sites="abc", **aggregation) -> SiteFederation:
    """Returns a run at version 1."""
    run = SiteFederation(folder, sites, mode=mode, aggregation=aggregation or {"min_updates": 3})
    for site in sites:
        run.train(site)
    return run


@MODES
@pytest.mark.parametrize(
    ("reason", "remedy"),
    [
        (BUDGET_SPENT, "raise the budget"),
        (USED_UP, "run fluffle site approve again with --trainings"),
        (WITHDRAWN, "run fluffle site approve"),
        (REJECTED, "run fluffle site approve"),
    ],
)
def test_a_run_ends_and_old_refusals_do_not_end_it_again(tmp_path, mode, reason, remedy):
    run = needing_all(tmp_path, mode)
    run.train("a")
    run.tell("c", "unable", reason)
    run.wait(15)
    assert run.service.outcome == "failed"
    assert f"(aggregation.min_updates). Ask c to {remedy}" in read_run_meta(tmp_path)["detail"]
    old = {"run": run.coordinator.run, "worker": "c", "client": "c", "reason": reason}
    run.die()
    run.start()
    run.worker.emit(Envelope.of(Event(kind="unable", **old)))
    failure = ClientFailed(update_id="run:c:v1.0", turn=1, base_version=1, **old)
    run.worker.submit(Envelope.of(failure))
    run.settle()
    run.wait(1000)
    for site in "abc":
        run.train(site, attempt=1)
    assert (run.service.outcome, run.coordinator.version) == (None, 2)


def test_a_run_ends_if_too_few_remain_for_a_robust_strategy(tmp_path):
    run = needing_all(tmp_path, "cohort", "abcde", strategy="krum")
    run.tell("e", "unable", WITHDRAWN)
    run.wait(15)
    assert "needs 5 updates, for krum" in read_run_meta(tmp_path)["detail"]


def test_the_organiser_can_finish_with_the_model_so_far(tmp_path):
    run = needing_all(tmp_path)
    run.tell("c", "unable", WITHDRAWN)
    run.wait(15)
    run.die()
    assert read_run_meta(tmp_path)["detail"].endswith("set experiment.versions = 1")
    tables = {"aggregation": {"min_updates": 3}, "experiment": {"versions": 1}}
    assert SiteFederation(tmp_path, "abc", **tables).service.outcome == "finished"


def test_an_update_that_a_refusal_has_overtaken_counts_and_does_not_undo_the_refusal(tmp_path):
    run = SiteFederation(tmp_path, "abc", aggregation={"quorum": 2})
    run.train("a")
    run.train("b")
    for site in "abc":
        run.tell(site, "unable", BUDGET_SPENT)
    run.train("c", base=0)
    run.wait(15)
    assert (run.service.outcome, run.coordinator.updates) == ("failed", 3)


@MODES
def test_a_late_report_does_not_undo_a_refusal_but_joining_again_does(tmp_path, mode):
    run = needing_all(tmp_path, mode, "ab", strategy="fedavg", on_deadline="extend")
    run.tell("b", "unable", TOO_FEW)
    run.report("b", 0)
    run.train("a")
    assert run.coordinator.version == 2
    run.tell("b", "joined")
    run.train("a")
    assert run.coordinator.version == 2
    run.train("b")
    assert run.coordinator.version == 3


def test_a_run_waits_for_a_site_whose_people_decide_anew(tmp_path):
    run = needing_all(tmp_path)
    run.tell("c", "unable", REJECTED)
    run.tell("c", "unable", "the study waits for the site's decision")
    run.wait(10**5)
    assert run.service.outcome is None
