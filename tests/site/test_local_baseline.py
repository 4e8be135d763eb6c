"""A site compares the last version with training alone, and shares the bins of its scores."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.schemas import Evaluation
from fluffle.schemas.wire.auc_bins import pooled_auc
from tests.site.baseline_site import FEDERATED, VERSIONS, X, Y, serve
from tests.site.baseline_site import site as site


def wins(w: Any) -> Any:
    """Returns whether each positive held-out patient is above each negative one."""
    scores = X[12:] @ w
    return (scores[Y[12:] == 1, None] > scores[Y[12:] == 0]).astype(float)


@pytest.mark.slow
def test_the_report_compares_both_models_with_about_delongs_interval(site: Path) -> None:
    # Given a site that has stored the model without a comparison
    before = serve(site, {"evaluation": {}})
    assert "alone" not in (site / "run/report.txt").read_text()
    w = np.zeros(8)
    for _ in range(VERSIONS):
        w -= X[:12].T @ (1 / (1 + np.exp(-X[:12] @ w)) - Y[:12]) / 12
    gains = wins(FEDERATED) - wins(w)
    variance = sum(gains.mean(axis).var(ddof=1) / gains.shape[1 - axis] for axis in (0, 1))
    # When it is started again with the table
    after = serve(site, {"evaluation": {}, "alone": {}})
    # Then
    facts = json.loads((site / "run/report.json").read_text())["compared_with_alone"]
    auc = facts["metrics"]["auc"]
    low, high = auc["interval"]
    assert (auc["federated"], auc["alone"]) == (wins(FEDERATED).mean(), wins(w).mean())
    assert (low + high) / 2 == pytest.approx(gains.mean())
    assert (high - low) / 2 == pytest.approx(1.96 * np.sqrt(variance), rel=0.3)
    assert (site / "run/report.txt").read_text().endswith("federated is better\n")
    # And no more has left the site
    assert [one.type for one in after] == [one.type for one in before]
    shared = [[one.body for one in sent if one.type == Evaluation.type] for sent in (before, after)]
    assert shared[0] == shared[1]


def test_the_report_says_what_a_task_lacks_for_an_interval(site: Path) -> None:
    serve(site, {"alone": {"turns": 2}}, "Whole")
    report = (site / "run/report.txt").read_text()
    assert "in 2 turns" in report
    assert "no interval, because the task's evaluate() has no argument test_indices" in report


def test_a_site_sends_the_bins_of_its_scores_with_each_result(site: Path) -> None:
    sent = serve(site, {"evaluation": {"min_per_auc_bin": 10}})
    bins = [one.message().auc_bins for one in sent if one.type == Evaluation.type]
    exact = wins(FEDERATED).mean()
    assert [pooled_auc([one]) for one in bins] == pytest.approx([exact] * 2, abs=0.005)
