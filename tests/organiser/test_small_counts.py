"""No table or figure of a paper gives a small count, alone or beside the table of patients.

The oracle knows the rules: it applies them to every possible site, and keeps those that print the
same.
"""

import json
from collections import defaultdict
from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from fluffle.organiser.patient_table.answers import failures
from fluffle.organiser.patient_table.complete_cases import _cases, printable_cases
from fluffle.organiser.study_table.columns_and_caption import rows_of, tables_of
from fluffle.organiser.study_table.rows import StudyResult
from fluffle.report.study_figures import save_study_figures
from fluffle.schemas.study.assessment import Findings
from fluffle.schemas.study.patient_table import PatientSummary
from fluffle.schemas.study.requests import Answer
from fluffle.schemas.tables.columns import DeclaredColumn
from fluffle.site.gate.reasons import without_reasons
from fluffle.site.measurements.patient_summary import SMALL_SITE, summary_of
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.training_process.protocol import HeldOutOutcomes, PatientRows
from tests.organiser.hospitals import Scans, answer, in_folds, policy_with, study

OUTCOME = DeclaredColumn(name="y", role="target", categories=("no", "yes"))
COLUMNS = (DeclaredColumn(name="x", categories=("a", "b"), may_be_empty=True), OUTCOME)


def summary(least, values, left_out=0, held_out=(), **keys):
    rows = PatientRows(
        patients=np.arange(len(values[0])),
        left_out=np.arange(left_out),
        values=[np.array(one, float) for one in values],
        held_out=held_out,
    )
    policy = SitePolicy.model_validate({"patient_table": {"min_count": least, **keys}})
    return summary_of(rows, COLUMNS[-len(values) :], policy)


def store(folder, **answers):
    plain = {
        site: one if isinstance(one, str) else one.model_dump() for site, one in answers.items()
    }
    (folder / "patients.json").write_text(json.dumps(plain))


def splits(total, parts):
    heads = product(range(total + 1), repeat=parts - 1)
    return [(*head, total - sum(head)) for head in heads if sum(head) <= total]


def small_values(consistent, least):
    return [{*cell} & {*range(1, least)} for cell in zip(*consistent, strict=True)]


def printed(told, *counts):
    cells = _cases(told, COLUMNS, *counts)
    for cell, count in zip(cells, counts, strict=True):
        assert cell is None or cell.low <= count <= cell.high
    return cells, all(cell == (count, count) for cell, count in zip(cells, counts, strict=True))


@pytest.mark.parametrize("total", [12, 25, 45])
def test_regression_alone(total):
    consistent = defaultdict(list)
    for table in splits(total, 3):
        healthy, events, left_out = table
        cells, is_exact = printed(None, healthy + events, left_out, events)
        assert is_exact == (not any(small_values([table], 10)))
        consistent[cells].append(table)
    for cells, own in consistent.items():
        assert all(one in (set(), {*range(1, 10)}) for one in small_values(own, 10)), cells


@pytest.mark.parametrize("may_leave", ["*", "x", "y"])
def test_regression_beside_the_table_of_patients(may_leave):
    least, before, after = 3, defaultdict(list), defaultdict(list)
    for parts, unusable in product(splits(13, 4), (0, 1, 2)):
        healthy, events, *lacking = parts
        values = np.repeat([[0, 0, np.nan, np.nan], [0, 1, 0, 1]], parts, axis=1)
        told = summary(least, values, unusable, may_leave=[may_leave])
        cells, is_exact = printed(told, healthy + events, sum(lacking) + unusable, events)
        table = (*parts, unusable, sum(lacking), healthy + lacking[0], events + lacking[1])
        assert is_exact or any(small_values([table], least)) or 0 in table[-2:]
        # If the table says that one outcome is rare, the regression may tell which one.
        known = told.model_dump_json(), may_leave != "x" and table[-1] < least
        before[known].append(table)
        after[known, cells].append(table)
    for (told, cells), own in after.items():
        known = small_values(before[told], least)
        for values, earlier in zip(small_values(own, least), known, strict=True):
            assert values in (set(), earlier), (told, cells, own)


def test_each_site_has_its_limit_and_the_total_adds_nothing(tmp_path):
    values = np.zeros(100), np.arange(100) < 7
    store(tmp_path, a=summary(5, values), b=summary(20, values), c=summary(20, values))
    counts = {"a": (100, 0, 7), "c": (90, 0, 15), "unasked": (100, 0, 7)}  # c has other data now
    assert printable_cases(tmp_path, COLUMNS, counts) == [
        [100, 0, 7],
        [90, 0, "1–19"],
        [100, 0, "1–9"],
        [290, 0, "9–35"],
    ]
    assert printable_cases(tmp_path, COLUMNS, {"b": (100, 0, 7)}) == [[100, 0, "0–19"]] * 2


def site_with(events):
    truth = np.arange(300) < events
    return np.where(truth, 2, -2) + np.linspace(-1, 1, 300), truth, np.arange(300)


@pytest.mark.parametrize("folds", [1, 2])
@pytest.mark.parametrize("least", [5, 15, SMALL_SITE])
def test_outcomes_follow_the_table_of_patients(tmp_path, folds, least):
    sites = {"a": site_with(14), "b": site_with(100)}
    result = study(tmp_path, in_folds(sites, folds, policy_with()), "auc")
    parts = [HeldOutOutcomes(rows=300 // folds, patients=(286 // folds, 14 // folds))] * folds
    store(tmp_path, a=least if least == SMALL_SITE else summary(least, [sites["a"][1]], 0, parts))
    rows = {row["site"]: row for row in rows_of(result)}
    assert rows.pop("b")["outcomes"] == 100
    for row in rows.values():
        assert (row["outcomes"] is None) == (least != 5)
        assert (row["patients"] is None) == (least == SMALL_SITE)
        assert row["low"] is not None or row["value"] > 0.99
    assert (rows["a"]["sensitivity"] is None) == (least != 5)
    assert all(("min_count" in one.caption) == (least != 5) for one in tables_of(result)[::2])


def under_budget(told):
    """Returns a summary or a refusal as the gate of a site with a privacy budget sends it."""
    fields = (
        {"refusal": told} if isinstance(told, str) else {"content": told.model_dump(mode="json")}
    )
    sent = without_reasons(Answer(request_id="0" * 64, asked_at=1.0, **fields), None)
    return sent.refusal or PatientSummary.model_validate_json(json.dumps(sent.content))


@pytest.mark.parametrize("case", ["tiny", "rare", "common", "not named"])
def test_a_budget_changes_no_printed_count(tmp_path, case):
    site = site_with(14)
    values, keys = [np.zeros(300), site[1]], {"may_leave": ["y"]} if case == "not named" else {}
    told = SMALL_SITE if case == "tiny" else summary(15 if case == "rare" else 5, values, **keys)
    result = study(tmp_path, in_folds({"a": site}, 1, policy_with()), "auc")
    seen = []
    for one in (told, under_budget(told)):
        store(tmp_path, a=one)
        fresh = StudyResult(result.choice, "auc")
        seen.append(([*rows_of(fresh)], printable_cases(tmp_path, COLUMNS, {"a": (300, 0, 14)})))
        assert not failures(result.choice.versions[0])
    assert seen[0] == seen[1]
    assert (seen[1][0][0]["outcomes"] is None) == (case in ("tiny", "rare"))


def test_a_fold_without_a_result_is_not_counted_by_subtraction(tmp_path):
    scores, truth, whose = site_with(100)
    store(tmp_path, a=summary(5, [np.r_[truth, 0, 1]]))
    result = study(tmp_path, in_folds({"a": (scores, truth, whose)}, 1, policy_with()), "auc")
    assert [(row["patients"], row["examples"]) for row in rows_of(result)] == [(None, None)]


@pytest.mark.slow
def test_figures_have_no_count(tmp_path):
    result = study(tmp_path, in_folds({"a": site_with(7)}, 1, policy_with()), "auc")
    figures = dict(save_study_figures(result, tmp_path))
    assert all(
        "Rough" in figures[one] and "7 ex" not in figures[one] for one in ("roc", "calibration")
    )


@pytest.mark.parametrize(("ill", "least", "shown"), [(3, 3, False), (7, 5, True), (7, 10, False)])
def test_scans_with_a_lesion(tmp_path, ill, least, shown):
    dice = np.where(np.arange(40) < ill, 0.9, np.nan)
    findings = answer(Scans(dice, np.arange(40) < ill), np.arange(40), policy_with())
    store(tmp_path, a=summary(least, [np.arange(40) < 20]))
    main, lesions = tables_of(study(tmp_path, [{"a": findings}], "dice"))
    assert "whose mask is not empty" in main.caption
    assert (f"the {ill} examples" in main.caption) == shown
    assert (f"of {ill}:" in lesions.rows[0][1].value) == shown


@pytest.mark.parametrize("least", [5, 10])
def test_no_figure_is_a_ratio_with_withheld_outcomes(tmp_path, least):
    rng = np.random.default_rng(0)
    sites = {
        name: (rng.normal(np.arange(80) < events), np.arange(80) < events, np.arange(80))
        for name, events in (("a", 7), ("b", 40))
    }
    store(tmp_path, a=summary(least, [sites["a"][1]]))
    result = study(tmp_path, in_folds(sites, 1, policy_with(min_per_cell=1)), "auc")
    for row, line in zip(rows_of(result), result.lines, strict=True):
        is_withheld = least == 10 and row["site"] != "b"
        assert (row["observed_to_expected"] is None) == is_withheld == (not line.bins)
        assert (row["low"] == round(row["low"], 3)) == is_withheld
        assert None not in (row["brier"], row["calibration_slope"])
        if is_withheld:
            assert row["sensitivity"] is row["specificity_low"] is None
            assert "no outcomes and no curves" in row["notes"]


def test_bins_do_not_give_the_exact_count_of_wrong_predictions(tmp_path):
    scores, truth, whose = site_with(40)
    scores[:5] -= 9  # the lowest bin has exactly these
    store(tmp_path, a=summary(10, [truth]))
    result = study(tmp_path, in_folds({"a": (scores, truth, whose)}, 1, policy_with()), "auc")
    (row,) = rows_of(result)
    assert (row["outcomes"], row["sensitivity"], row["specificity"]) == (40, None, None)


@pytest.mark.parametrize("metric", ["accuracy", "loss"])
def test_no_share_or_weighted_mean_gives_a_withheld_size(tmp_path, metric):
    sizes = {"a": 7, "b": 30}
    findings = {name: Findings(metrics={metric: 3 / n}, examples=n) for name, n in sizes.items()}
    store(tmp_path, a=SMALL_SITE)
    values = [row["value"] for row in rows_of(study(tmp_path, [findings], metric))]
    assert values == [0.429 if metric == "loss" else None, 0.1, None]


@pytest.mark.parametrize("least", [3, 5])
def test_the_interval_of_a_dice_gives_no_small_number_of_lesions(tmp_path, least):
    dice = np.where(np.arange(40) < 4, np.linspace(0.8, 0.9, 40), np.nan)
    findings = answer(Scans(dice, np.arange(40) < 4), np.arange(40), policy_with())
    store(tmp_path, a=summary(least, [np.arange(40) < 20]))
    (row,) = rows_of(study(tmp_path, [{"a": findings}], "dice"))
    assert row["value"]
    assert (row["low"] is None) == (least == 5)


def test_a_caption_without_results_describes_no_held_out_patients(tmp_path):
    for findings in (Findings(why_no_metrics="no"), Findings(metrics={"loss": 1.0}, examples=30)):
        choice = study(tmp_path, [{"a": findings}], "loss").choice
        task = choice.experiment.task.model_copy(update={"columns": COLUMNS})
        experiment = choice.experiment.model_copy(update={"task": task})
        versions = [replace(choice.versions[0], experiment=experiment)]
        (table,) = tables_of(StudyResult(replace(choice, versions=versions), "loss"))
        for words in ("held-out patients", "an empty cell"):
            assert (words in table.caption) == bool(findings.metrics)


@pytest.mark.parametrize("events", [8, 80])
def test_an_estimate_within_one_bin_stays_unless_it_gives_a_small_count(tmp_path, events):
    scores, truth, whose = site_with(events)
    scores[:events] = np.linspace(-3, 1.9, events)
    scores[events:] += 1.5
    store(tmp_path, a=summary(5, [truth]))
    (fold,) = in_folds({"a": (scores, truth, whose)}, 1, policy_with())
    only_bins = fold["a"].model_copy(update={"ratios": {}})
    (row,) = rows_of(study(tmp_path, [{"a": only_bins}], "auc"))
    assert row["sensitivity_from_bins"] == (row["sensitivity"] is not None) == (events == 80)


@pytest.mark.parametrize(
    ("events", "wrong", "is_shown"),
    [(6, 6, False), (6, 18, False), (50, 6, False), (50, 10, True), (50, 0, True)],
)
def test_the_accuracy_gives_no_small_count(tmp_path, events, wrong, is_shown):
    findings = {
        name: Findings(metrics={"accuracy": round(1 - count / 146, 3)}, examples=146)
        for name, count in (("a", wrong), ("b", 40))
    }
    store(tmp_path, a=summary(10, [np.arange(300) < events]))
    rows = rows_of(study(tmp_path, [findings], "accuracy"))
    assert [row["value"] is not None for row in rows] == [is_shown, True, is_shown]


@pytest.mark.parametrize(("wrong", "is_shown"), [(1, False), (4, False), (5, True), (0, True)])
def test_the_accuracy_of_a_fold_gives_no_small_count(tmp_path, wrong, is_shown):
    folds = [
        {name: Findings(metrics={"accuracy": 1 - count / 100}, examples=100) for name in "ab"}
        for count in (wrong, 20, 30)
    ]
    store(tmp_path, a=summary(10, [np.arange(300) < 100]))
    rows = rows_of(study(tmp_path, folds, "accuracy"))
    assert [row["value"] is not None for row in rows] == [True] * 3 + [is_shown] * 3


@pytest.mark.parametrize("names", ["a", "ab"])
def test_a_fold_with_one_outcome_looks_like_one_without(tmp_path, names):
    whose = np.arange(200)
    scores = np.random.default_rng(0).normal(size=200)

    def gaps(*ill):
        truth = np.isin(whose, ill)
        sites = {name: (scores, truth if name == "a" else whose < 80, whose) for name in names}
        folder = tmp_path / str(ill[0])
        folder.mkdir()
        store(folder, a=summary(5, [truth]))
        lines = study(folder, in_folds(sites, 2, policy_with()), "auc").printed_lines
        return [(one.name, one.notes, one.estimate and bool(one.estimate.error)) for one in lines]

    assert gaps(0, 1, 3, 5) == gaps(7, 1, 3, 5)
