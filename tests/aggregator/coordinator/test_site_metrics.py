"""The metrics that sites share, and what the aggregator decides with them."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.coordinator.site_metric_means import LAG
from fluffle.aggregator.coordinator.timers import FINAL_WAIT_S
from fluffle.aggregator.ledger.facts.underperforming_sites import describe_outlier
from fluffle.aggregator.ledger.site_results import SiteResult
from fluffle.aggregator.ledger.view import RunFacts, open_ledger, read_run_facts
from fluffle.aggregator.verify import verify
from fluffle.broker import Envelope
from fluffle.run_object import Run
from fluffle.schemas import Evaluation
from fluffle.schemas.study.proposals import REJECTED, WITHDRAWN
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.schemas.wire.headers import NO_EVALUATIONS
from tests.aggregator.scripted_sites import SiteFederation


def sites(folder: Path, names: str = "ab", **tables: Any) -> SiteFederation:
    """A run in which every update makes a version."""
    return SiteFederation(folder, names, aggregation={"quorum": 1, "keep_older": False}, **tables)


def measure(run: SiteFederation, **accuracies: float) -> None:
    for site, accuracy in accuracies.items():
        run.share(site, accuracy=accuracy)


def now(run: SiteFederation) -> RunFacts:
    with open_ledger(run.folder) as ledger:
        assert verify(ledger) == []
        return read_run_facts(ledger)


def best(run: SiteFederation) -> int | None:
    with open_ledger(run.folder) as ledger:
        found = ledger.best()
        return found and found[0]


def test_the_mean_chooses_the_best_version_and_stops_the_run_also_after_a_restart(
    tmp_path: Path,
) -> None:
    run = sites(tmp_path, experiment={"patience": 4})
    # Version 1 is the best one for a, and version 3 for b.
    for a, b in [(0.1, 0.1), (0.9, 0.5), (0.8, 0.8), (0.5, 0.9), (0.6, 0.6), (0.6, 0.7)]:
        measure(run, a=a)
        run.die()
        run.start()
        measure(run, b=b)
        run.train("a")
    assert run.service.outcome is None
    measure(run, a=0.7, b=0.7)
    assert best(run) == 2
    assert now(run).detail == (
        "the sites' mean accuracy was not better than 80.00% in 4 evaluations in a row"
    )


def test_a_mean_of_aucs_is_not_called_the_auc_and_can_decide(tmp_path: Path) -> None:
    run = sites(tmp_path, experiment={"best_by": "auc"})
    for accuracy, auc in [(0.9, 0.5), (0.6, 0.8), (0.7, 0.7)]:
        run.share("a", accuracy=accuracy, auc=auc + 0.1)
        run.share("b", accuracy=accuracy, auc=auc - 0.1)
        run.train("a")
    assert best(run) == 1
    assert now(run).metrics == pytest.approx({"accuracy": 0.7, "site_mean_auc": 0.7})
    loaded = Run(run.folder)
    assert loaded.summary["measured_on"] == "mean of sites"
    assert loaded.clients.loc[["a", "b"], "test_auc"].tolist() == pytest.approx([0.8, 0.6])


def test_bins_of_all_sites_give_the_auc_of_all_patients_also_after_a_restart(
    tmp_path: Path,
) -> None:
    # Given two sites that each rank perfectly, while b's healthy patients are above a's ill ones
    run = sites(tmp_path, experiment={"best_by": "auc"})
    a = AucBins(yes=((10, 1.0, 0.0),), no=((10, 0.0, 0.0),))
    b = AucBins(yes=((10, 3.0, 0.0),), no=((10, 2.0, 0.0),))
    # When only one has bins, then there is only a mean
    run.share_bins("a", a, auc=1.0)
    run.share_bins("b", None, auc=1.0)
    assert now(run).metrics == {"site_mean_auc": 1.0}
    # When both have bins
    run.train("a")
    run.share_bins("a", a, auc=1.0)
    run.die()
    run.start()
    run.share_bins("b", b, auc=1.0)
    # Then three of four pairs are in order, and the earlier mean is not the better result
    assert now(run).metrics == {"auc": 0.75, "site_mean_auc": 1.0}
    assert best(run) == 1


def test_a_mean_waits_for_the_slow_site_and_its_version_still_has_weights(tmp_path: Path) -> None:
    run = sites(tmp_path, experiment={"target_accuracy": 0.9})
    for _ in range(LAG):
        measure(run, a=0.95)
        run.train("a")
    assert (run.coordinator.phase, best(run)) == ("running", None)
    run.share("b", version=1, accuracy=0.45)
    assert (now(run).evaluated_version, now(run).metrics) == (1, {"accuracy": pytest.approx(0.7)})
    assert best(run) == 1


def means(run: SiteFederation) -> dict[int, dict[str, float]]:
    with open_ledger(run.folder) as ledger:
        rows = ledger.query("SELECT version, metrics FROM evaluations")
    return {version: json.loads(metrics) for version, metrics in rows}


@pytest.mark.parametrize("last", [3, LAG + 4])
@pytest.mark.parametrize("how", ["killed", "left", "back", "used up", "trains only"])
def test_no_mean_has_an_outdated_result_and_the_last_one_is_of_the_last_version(
    tmp_path: Path, how: str, last: int
) -> None:
    run = sites(tmp_path, experiment={"versions": last}, evaluation={"every_updates": 0})
    run.share("b", loss=100.0)
    if how in ("left", "back"):
        run.tell("b", "left")
    for version in range(last):
        run.share("a", loss=100.0 - version)
        if how == "back" and version == last - 1:
            run.share("b", version - 1, loss=101.0 - version)
        headers = {NO_EVALUATIONS: 1} if how == "used up" else {}
        run.train("b" if how in ("used up", "trains only") else "a", **headers)
    run.share("a", loss=100.0 - last)
    run.wait(FINAL_WAIT_S)
    assert (run.service.outcome, best(run)) == ("finished", last)
    assert (now(run).evaluated_version, now(run).metrics) == (last, {"loss": 100.0 - last})
    assert all(one["loss"] - (100 - version) <= LAG / 2 for version, one in means(run).items())
    if how != "killed" and last > LAG:  # the run knows that no result will come
        assert means(run)[LAG + 1] == {"loss": 100.0 - (LAG + 1)}


def test_a_slow_site_stays_in_the_means_and_its_missing_last_result_keeps_the_best_version(
    tmp_path: Path,
) -> None:
    pace = LAG + 3
    run = sites(tmp_path, experiment={"versions": 2 * pace + 2, "target_accuracy": 0.9})
    for version in range(2 * pace + 2):
        measure(run, a=0.95)
        run.train("a")
        if version % pace == 0:
            run.share("b", version, accuracy=0.45 if version == pace else 0.25)
    measure(run, a=0.95)
    run.wait(FINAL_WAIT_S)
    assert (run.service.outcome, best(run)) == ("finished", pace)
    assert {0, pace, 2 * pace} <= means(run).keys()
    assert max(one["accuracy"] for one in means(run).values()) == pytest.approx(0.7)


def test_a_site_that_shares_nothing_holds_nothing_up(tmp_path: Path) -> None:
    run = sites(tmp_path, experiment={"versions": 3})
    for accuracy in (0.2, 0.9, 0.5):
        measure(run, a=accuracy)
        run.train("b")
    assert run.service.outcome is None  # it waits for a's metrics of the last version
    measure(run, a=0.6)
    assert (run.service.outcome, now(run).metrics, best(run)) == ("finished", {"accuracy": 0.6}, 1)


def test_results_from_before_another_site_joined_are_not_compared(tmp_path: Path) -> None:
    run = sites(tmp_path, experiment={"patience": 3})
    for number in range(LAG + 2):
        measure(run, a=0.8 + number / 100)
        run.train("a")
    for number in range(5):
        run.share("b", accuracy=0.3 + number / 100)
        measure(run, a=0.9)
        run.train("a")
        run.die()
        run.start()
    assert (run.coordinator.phase, best(run)) == ("running", LAG + 6)


def test_an_evaluator_decides_as_soon_as_there_is_one(tmp_path: Path) -> None:
    run = sites(tmp_path, evaluation={"every_updates": 1}, experiment={"patience": 3})
    for number in range(6):
        measure(run, a=0.9, b=0.9)
        if number:
            run.send_evaluation("evaluator", number, accuracy=number / 10)
        run.train("a")
    assert (run.coordinator.phase, best(run), now(run).metrics) == ("running", 5, {"accuracy": 0.5})
    assert [site.metrics for site in now(run).sites] == [{"accuracy": 0.9}] * 2
    with open_ledger(tmp_path) as ledger:
        assert [version for version, *_ in ledger.evaluations()] == [1, 2, 3, 4, 5]


def test_one_site_cannot_choose_which_metric_decides(tmp_path: Path) -> None:
    run = sites(tmp_path, "abc", experiment={"target_accuracy": 0.9})
    measure(run, a=0.2, b=0.2)
    run.share("c", accuracy=0.2, validation_accuracy=1.0)
    assert (run.coordinator.phase, [*now(run).metrics]) == ("running", ["accuracy"])


def test_only_a_listed_site_may_share_and_only_in_its_own_name(tmp_path: Path) -> None:
    run = SiteFederation(tmp_path, "ab", identity="broker")
    stamp = run.coordinator.run
    for user, worker in [
        *[("a", "site:b"), ("a", "evaluator"), ("evaluator", "site:a"), ("evaluator", "sites:1")],
        *[("removed", "site:removed"), ("a", "site:a")],
    ]:
        message = Evaluation(run=stamp, version=0, worker=worker, metrics={"x": 1.0}, examples=9)
        run.worker.submit(replace(Envelope.of(message), user_id=user))
        run.settle()
    assert now(run).rejected == {"forged": 4, "not_allowed": 1}
    assert [site.metrics for site in now(run).sites] == [{"x": 1.0}, {}]


def test_a_site_is_compared_with_what_the_others_had_at_its_version(tmp_path: Path) -> None:
    run = sites(tmp_path, ["a", "b", "slow", "wrong"])
    run.train("a")
    measure(run, a=0.5, b=0.5, slow=0.5)
    run.train("a")
    measure(run, a=0.93, b=0.91, wrong=0.47)
    (far,) = [site for site in now(run).sites if site.far]
    assert far.name == "wrong"
    assert far.far.startswith("version 2 has accuracy 47.00% at this site, but 91.00% at the")


@pytest.mark.parametrize(
    ("own", "others", "examples", "is_far"),
    [
        ({"accuracy": 0.6}, {"accuracy": 0.8}, 200, True),
        ({"accuracy": 0.6}, {"accuracy": 0.8}, 10, False),
        ({"accuracy": 0.9}, {"accuracy": 0.5}, 200, False),
        ({"loss": 5.0}, {"loss": 2.0}, 200, True),
        ({"loss": 3.0}, {"loss": 2.0}, 200, False),
        ({"loss": -1.0}, {"loss": -2.0}, 200, False),
        ({"auc": 0.1}, {"auc": 0.9}, 200, False),
    ],
)
def test_only_a_gap_that_is_large_and_no_chance_is_named(
    own: dict[str, float], others: dict[str, float], examples: int, is_far: bool
) -> None:
    assert (
        bool(describe_outlier(SiteResult(3, own, examples), [SiteResult(3, others, 200)])) == is_far
    )


@pytest.mark.parametrize("decision", [REJECTED, WITHDRAWN])
def test_no_mean_waits_for_a_site_that_has_said_no(tmp_path: Path, decision: str) -> None:
    run = sites(tmp_path)
    run.tell("b", "unable", f"{decision}the study")
    for accuracy in (0.1, 0.9, 0.5):
        measure(run, a=accuracy)
        run.train("a")
    assert best(run) == 1


def test_no_mean_waits_for_a_site_that_has_not_decided(tmp_path: Path) -> None:
    run = sites(tmp_path)
    run.tell("b", "unable", "the study waits for the site's decision")
    for accuracy in (0.5, 0.9, 0.6):
        measure(run, a=accuracy)
        run.train("a")
    assert best(run) == 1


@pytest.mark.parametrize("is_used_up", [False, True])
def test_the_end_does_not_wait_for_a_site_whose_evaluations_are_used_up(
    tmp_path: Path, said: list[str], is_used_up: bool
) -> None:
    run = sites(tmp_path, experiment={"versions": 2}, evaluation={"every_updates": 0})
    measure(run, a=0.5, b=0.5)
    for _ in range(2):
        run.train("b", **({NO_EVALUATIONS: 1} if is_used_up else {}))
    measure(run, a=0.6)
    assert run.service.outcome == ("finished" if is_used_up else None)
    assert sum("b measures no further version" in line for line in said) == is_used_up
