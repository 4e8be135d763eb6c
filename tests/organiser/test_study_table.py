"""A study's tables, from the sites' rows to the printed text."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import special

from fluffle.organiser.study_table.columns_and_caption import rows_of, tables_of
from fluffle.organiser.study_table.confidence_intervals import Estimate
from fluffle.organiser.study_table.roc_and_calibration import BinnedScores
from fluffle.schemas.study.assessment import StandardError
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.tabular.formats import export_tables
from tests.organiser.hospitals import (
    SITES,
    Risks,
    Scans,
    answer,
    coverage_of_risks,
    coverage_of_scans,
    figures_of,
    in_folds,
    patients_of,
    policy_with,
    study,
)


def lines_of(result):
    return {row["site"]: row for row in rows_of(result)}


def test_a_model_that_knows_only_the_site_is_useless_within_sites(tmp_path):
    rng = np.random.default_rng(0)
    sites = {
        site: (rng.normal(level, 0.01, 400), rng.logistic(size=400) < level, np.arange(400))
        for site, level in {"a": -3, "b": 0, "c": 1.5}.items()
    }
    result = study(tmp_path, in_folds(sites, 1, policy_with()), "auc")
    line = lines_of(result)["together"]
    assert line["within_sites_low"] < 0.5 < line["within_sites_high"] < line["low"]
    text = export_tables(tables_of(result), "markdown", None)
    assert all(words in text for words in ("| within sites", "tells sites apart", "I²"))
    assert max(len(row) for row in text.splitlines() if row.startswith("|")) <= 100


@pytest.mark.parametrize(
    ("metric", "highest"),
    [("dice_0", 1), ("mean_iou", 1), ("recall_2", 1), ("mse", np.inf), ("squared_error", np.inf)],
)
def test_intervals_stay_in_the_range_of_their_metric(metric, highest):
    for values in np.random.default_rng(0).beta(0.3, 0.3, (200, 6)):
        error = StandardError(size=values.std() / 5**0.5, freedom=5)
        low, high = Estimate(values.mean(), error).interval(metric)
        assert 0 <= low < values.mean() < high <= highest


@pytest.mark.parametrize(("mean", "deviation"), [(0, 1), (-1, 2), (-3, 1.5)])
def test_a_calibrated_model_is_drawn_on_the_diagonal(mean, deviation):
    rng = np.random.default_rng(0)
    scores = rng.normal(mean, deviation, 10**6)
    bins = AucBins.of(scores, rng.logistic(size=10**6) < scores, 5)
    predicted, observed = BinnedScores([bins]).calibration(5)
    assert observed == pytest.approx(predicted, abs=0.004)


def test_counts_leave_exactly_if_none_that_follows_from_them_is_small():
    rng = np.random.default_rng(0)
    seen = set()
    for threshold in [0.3, 0.5] * 30:
        scores, truth, whose = patients_of(rng, "small", visits=2)
        ratios = answer(Risks(scores, truth), whose, policy_with(min_per_cell=9), threshold).ratios
        risks = special.expit(scores)
        parts = risks < threshold, risks >= threshold, (risks >= threshold) & (risks < 0.5)
        counts = {len({*whose[part & side]}) for part in parts for side in (truth, ~truth)}
        seen.add(may_leave := counts.isdisjoint(range(1, 9)))
        assert ("sensitivity" in ratios) == ("specificity" in ratios) == may_leave
    assert seen == {True, False}


@pytest.mark.parametrize(
    "keys", [{"min_per_cell": None}, {"may_leave": ["auc"]}, {"min_per_auc_bin": 70}]
)
def test_the_policy_decides_and_the_caption_names_its_key(tmp_path, keys):
    folds = in_folds({"a": patients_of(np.random.default_rng(0), "small")}, 1, policy_with(**keys))
    assert not folds[0]["a"].ratios
    _, calibration, threshold = tables_of(study(tmp_path, folds, "auc"))
    assert all(min(keys) in table.caption for table in (calibration, threshold))


def test_the_bins_of_stored_findings_without_ratios_give_marked_estimates(tmp_path):
    scores, truth, whose = patients_of(np.random.default_rng(0), "large")
    findings = answer(Risks(scores, truth), whose, policy_with())
    earlier = findings.model_copy(update={"ratios": {}})
    line = lines_of(study(tmp_path, [{"a": earlier}], "auc"))["a"]
    for name, value in figures_of(scores, truth).items():
        assert line[name] == pytest.approx(value, abs=0.02)
        assert name == "value" or line[f"{name}_from_bins"]


@pytest.mark.parametrize("scores", [np.arange(40.0) - 20, np.full(40, -1.0)])
def test_separated_or_equal_scores_have_no_slope(tmp_path, scores):
    sites = {"a": (scores, np.arange(40) >= 20, np.arange(40))}
    line = lines_of(study(tmp_path, in_folds(sites, 1, policy_with()), "auc"))["a"]
    assert line["calibration_slope"] is None
    assert "overlap" in line["calibration_slope_notes"]


@pytest.mark.parametrize("last", range(5))
def test_the_caption_doubts_convergence_if_most_folds_end_with_their_best(tmp_path, last):
    sites = {"a": patients_of(np.random.default_rng(0), "large")}
    result = study(tmp_path, in_folds(sites, 4, policy_with()), "auc")
    result.choice.versions[:] = [
        replace(one, metrics={"loss": 1.0}, is_last=fold < last)
        for fold, one in enumerate(result.choice.versions)
    ]
    assert ("may not have converged" in tables_of(result)[0].caption) == (last > 2)


@pytest.mark.parametrize("events", [2, 5, 6, 90])
def test_the_caption_explains_folds_and_programs_keep_their_note(tmp_path, events):
    rows = np.random.default_rng(0).normal(size=300), np.arange(300) < events, np.arange(300)
    result = study(tmp_path, in_folds({"a": rows, "b": rows}, 3, policy_with()), "auc")
    main = tables_of(result)[0]
    lines = lines_of(result)
    assert ("lower task.folds" in main.caption) == (lines["a"]["low"] is None) == (events < 6)
    if events == 90:
        assert "the mean of the folds' AUCs" in main.caption
        assert lines["together"]["notes"].startswith("the AUC of all these patients")


def test_a_site_that_withholds_its_misses_does_not_improve_the_total(tmp_path):
    def site(missed):
        dice = np.repeat([0, 0.9, np.nan], [missed, 20 - missed, 12])
        return answer(Scans(dice, np.arange(32) < 25), np.arange(32), policy_with())

    result = study(tmp_path, [{"a": site(0), "b": site(6), "c": site(2), "d": site(18)}], "dice")
    assert [row["dice_missed_count"] for row in rows_of(result)] == [0, 6, None, None, None]
    table = tables_of(result)[1]
    assert table.rows[-1][2].value.startswith("20 of 48")
    assert "min_per_cell" in table.caption


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("coverage", "setting"), [(coverage_of_risks, (3, 2)), (coverage_of_scans, (1, 0.05))]
)
def test_each_interval_covers_the_truth_at_unequal_sites(tmp_path, coverage, setting):
    for which, hits in coverage(tmp_path, 150, *setting).items():
        assert len(hits) > 140, which
        assert np.mean(hits) > 0.896, which  # three standard errors below 0.95


@pytest.mark.extras
@pytest.mark.parametrize(("visits", "folds"), [(1, 1), (1, 5), (3, 5)])
def test_figures_are_those_of_the_pooled_rows(tmp_path, visits, folds):
    sm = pytest.importorskip("statsmodels.api")
    metrics = pytest.importorskip("sklearn.metrics")
    rng = np.random.default_rng(0)
    sites = {site: patients_of(rng, site, visits, times=2) for site in SITES}
    policy = policy_with(min_per_cell=1)
    scores, truth, whose = outside = patients_of(rng, "middle", visits)
    external = {"outside": answer(Risks(scores, truth), whose, policy)}
    answers = [fold | external for fold in in_folds(sites, folds, policy)]
    result = study(tmp_path, answers, "auc", ["outside"])
    lines = lines_of(result)
    scores, truth, _ = map(np.concatenate, zip(*sites.values(), strict=True))
    sites |= {"together": (scores, truth, np.arange(len(truth)) // visits), "outside": outside}
    for site, (scores, truth, whose) in sites.items():
        line = lines[site]
        risks = special.expit(scores)
        held = [whose % folds == fold for fold in range(folds)] if site != "outside" else [...]
        aucs = [metrics.roc_auc_score(truth[one], scores[one]) for one in held]
        assert line["value"] == pytest.approx(np.mean(aucs), abs=0.002)
        assert line["brier"] == pytest.approx(metrics.brier_score_loss(truth, risks), rel=0.005)

        def limits(name, line=line):
            return np.array([line[f"{name}_low"], line[f"{name}_high"]])

        by_patient = {"cov_type": "cluster", "cov_kwds": {"groups": whose}}
        slope = sm.Logit(truth, sm.add_constant(scores)).fit(disp=0, **by_patient)
        assert line["calibration_slope"] == pytest.approx(slope.params[1], rel=0.01)
        assert limits("calibration_slope") == pytest.approx(slope.conf_int()[1], abs=0.03)
        ones = np.ones(len(truth))
        ratio = sm.GLM(truth * 1, ones, sm.families.Poisson(), exposure=risks).fit(**by_patient)
        assert line["observed_to_expected"] == pytest.approx(np.exp(ratio.params[0]), rel=0.005)
        assert limits("observed_to_expected") == pytest.approx(
            np.exp(ratio.conf_int()[0]), rel=0.005
        )
        brier = sm.GLM((truth - risks) ** 2, ones, sm.families.Binomial()).fit(**by_patient)
        assert limits("brier") == pytest.approx(special.expit(brier.conf_int()[0]), rel=0.005)
        for name, label in {"sensitivity": True, "specificity": False}.items():
            share = metrics.recall_score(truth, risks >= 0.5, pos_label=label)
            assert line[name] == pytest.approx(share)
            count = (truth == label).sum()
            wilson = sm.stats.proportion_confint(share * count, count, method="wilson")
            assert visits > 1 or limits(name) == pytest.approx(wilson, abs=0.001)
    aucs, errors = np.transpose(
        [(one.estimate.value, one.estimate.error.size) for one in result.lines[:3]]
    )
    meta = sm.stats.combine_effects(special.logit(aucs), (errors / aucs / (1 - aucs)) ** 2, "dl")
    line = lines["together"]
    mean = meta.mean_effect_re if meta.tau2 > 0 else meta.mean_effect_fe
    assert line["within_sites"] == pytest.approx(special.expit(mean))
    assert line["within_sites_i2"] == pytest.approx(max(0, meta.i2))
    wider = max(meta.conf_int(use_t=True)[int(meta.tau2 > 0) :: 2], key=np.ptp)
    assert limits("within_sites", line) == pytest.approx(special.expit(wider), abs=0.003)
