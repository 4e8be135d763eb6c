"""A change of the sites' data is no attack, and no excuse for one."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.aggregator.ledger.facts.result import result_version
from fluffle.aggregator.ledger.facts.totals import rejections_by_reason
from fluffle.broker import Envelope
from fluffle.schemas import Evaluation
from tests.aggregator.growing_sites import FEATURES, SLOPES, GrowingSites


def too_long(run: GrowingSites) -> int:
    return rejections_by_reason(run.ledger()).get("too_long", 0)


@pytest.mark.parametrize("first", [None, SLOPES], ids=["from zeros", "from a trained model"])
@pytest.mark.parametrize(("sites", "drifting"), [(1, 1), (2, 1), (5, 1), (5, 5)])
@pytest.mark.parametrize("change", ["appended", "replaced", "untold", "restart"])
def test_honest_updates_count_after_a_drift(
    tmp_path: Path, first: Any, sites: int, drifting: int, change: str
) -> None:
    run = GrowingSites(
        tmp_path, sites, first, tells=change != "untold", experiment={"versions": 999}
    )
    run.learn(35)
    if change == "restart":
        run.restart()
    for name in [*run.shops][:drifting]:
        replaces = change == "replaced"
        run.append(name, 200 if replaces else 2000, -SLOPES, replaces)
    run.learn(3)
    if change == "restart":
        run.restart()
    run.learn(25)
    assert (too_long(run), run.service.outcome) == (0, None)
    assert run.excess() < 1.2


def test_a_tiny_site_stays_in_long_after_its_drift(tmp_path: Path) -> None:
    run = GrowingSites(tmp_path, 3, experiment={"versions": 999})
    run.append("shop-1", 50_000)
    run.append("shop-2", 50_000)
    run.learn(35)
    run.append("shop-0", 200, -SLOPES, replace=True)
    run.learn(25)
    run.restart()
    run.learn(5)
    assert too_long(run) == 0


def test_a_huge_drift_counts_if_most_sites_have_it(tmp_path: Path) -> None:
    run = GrowingSites(tmp_path, 5, experiment={"versions": 999})
    run.learn(35)
    for name in run.shops:
        run.append(name, 2000, 40 * SLOPES)
    run.learn(30)
    assert too_long(run) == 2  # the two that came before there was a majority
    assert run.excess() < 1.2


@pytest.mark.parametrize(
    ("length", "claims"),
    [
        (1, {}),
        (3, {"data_edition": 7}),
        (3, {"examples": 100_000}),
        (10, {"data_edition": 7, "metrics": {"loss": 1e6}}),
        (1e6, {"data_edition": 7, "metrics": {"loss": 1e12}, "examples": 100_000}),
    ],
)
def test_a_broken_site_stays_out_whatever_it_claims(
    tmp_path: Path, length: float, claims: dict[str, Any]
) -> None:
    """length: as a multiple of the model's."""
    run = GrowingSites(tmp_path, 4, experiment={"versions": 999})
    run.learn(35)
    run.append("shop-1", 10)
    nonsense = length * np.linalg.norm(SLOPES) * np.eye(FEATURES)[0]
    run.shops["shop-0"].fault = lambda fields: fields.update(claims, delta=nonsense)
    run.learn(8)
    assert (too_long(run), run.service.outcome) == (8, None)
    assert run.excess() < 1.2


@pytest.mark.parametrize("is_new", [False, True])
def test_the_drift_of_others_lets_no_nonsense_in(tmp_path: Path, is_new: bool) -> None:
    run = GrowingSites(tmp_path, 4, experiment={"versions": 999})
    broken = run.shops.pop("shop-0") if is_new else run.shops["shop-0"]
    run.tell("shop-0", "left")
    run.learn(35)
    run.append("shop-1", 2000, -SLOPES)
    run.learn(2)
    run.shops["shop-0"] = broken
    broken.fault = lambda fields: fields.update(delta=10 * SLOPES, data_edition=3)
    run.learn(8)
    assert too_long(run) == 8


@pytest.mark.parametrize("restarts", [False, True])
def test_best_and_patience_begin_again_with_new_data(tmp_path: Path, restarts: bool) -> None:
    run = GrowingSites(tmp_path, 3, experiment={"versions": 999, "patience": 8, "min_delta": 0.01})
    run.shares = True
    run.learn(8)
    drifted_at = run.coordinator.version
    run.append("shop-0", 2000, -SLOPES)  # no later version has so small an error
    if restarts:
        run.restart()
    run.learn(60)
    assert run.service.outcome == "finished"
    assert run.coordinator.version > drifted_at + 8
    assert result_version(run.ledger()) > drifted_at


@pytest.mark.parametrize("changed", ["the evaluator's rows", "a site's rows", "nothing"])
def test_an_evaluators_best_is_one_of_the_present_data(tmp_path: Path, changed: str) -> None:
    run = GrowingSites(tmp_path, 1, evaluation={"every_updates": 1})

    def evaluate(loss: float, edition: int) -> None:
        run.round()
        about = {"run": run.coordinator.run, "version": run.coordinator.version, "examples": 9}
        result = Evaluation(worker="e", metrics={"loss": loss}, data_edition=edition, **about)
        run.worker.submit(Envelope.of(result))
        run.settle()

    evaluate(0.1, edition=5)
    run.restart()
    if changed == "a site's rows":
        run.append("shop-0", 10)
    for loss in (9.0, 2.0, 3.0):
        evaluate(loss, edition=3 if changed == "the evaluator's rows" else 5)
    best = run.ledger().best()
    assert best is not None
    assert best[0] == (1 if changed == "nothing" else 3)


@pytest.mark.parametrize("is_broken", [False, True])
def test_the_last_model_says_whether_the_run_has_failed(tmp_path: Path, is_broken: bool) -> None:
    run = GrowingSites(tmp_path, 1, experiment={"versions": 9})
    run.learn(3)
    if is_broken:
        run.shops["shop-0"].fault = lambda fields: fields.update(delta=1e12 * SLOPES)
    for _ in range(20):
        run.learn(1)
        run.wait(600)
    last = run.port.latest_model()
    assert last is not None
    assert run.service.outcome == ("failed" if is_broken else "finished")
    assert ("failed" in last.headers) == is_broken
