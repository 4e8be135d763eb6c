"""The project of regressions gives the fit of the pooled rows, or says why it gives none."""

import json
import runpy
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.commands.init import write_start
from fluffle.site import audit_log
from tests.cli import says
from tests.integration.processes import wait_until
from tests.integration.study_federation import wards  # noqa: F401

sm = pytest.importorskip("statsmodels.api")
pytestmark = [pytest.mark.extras, pytest.mark.slow]
#: The parameters of each model. Projects of 0.7.0 have no site_intercepts.
MODELS = {"shared": {}, "by site": {"site_intercepts": True}}
MODELS |= {ties: {"time": "days", "ties": ties} for ties in ("efron", "breslow")}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    write_start(tmp_path / "project", "regression")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "project")
    yield
    for name in ("my_task", "newton"):
        sys.modules.pop(name, None)


def patients(seed, sizes=(90, 50, 30)):
    """Returns rows with many ties, empty cells, and an implausible age."""
    rng = np.random.default_rng(seed)
    site = np.repeat(np.arange(len(sizes)), sizes)
    size = len(site)
    age, stage = rng.uniform(30, 80, size) + 3 * site, rng.integers(3, size=size)
    creatinine = 5 + rng.normal(size=size) * 10 ** rng.uniform(-2, 0)
    days = rng.exponential(9 / np.exp(rng.normal(0, 0.02) * (age - 60) + 0.3 * stage))
    censored = rng.uniform(0, 15, size)
    age[0], creatinine[5::11] = 999, np.nan
    rows = pd.DataFrame({"site": site, "patient": range(size), "age": age})
    return rows.assign(
        stage=np.array(["I", "II", "III"])[stage],
        creatinine=creatinine,
        days=np.floor(np.minimum(days, censored)),
        died=np.where(days < censored, "yes", "no"),
    )


def write(rows):
    Path("tables").mkdir()
    for site, own in rows.groupby("site"):
        own.to_csv(f"tables/{site}.csv", index=False)


def results():
    return runpy.run_path("project/table.py")["results"](fl.load("run"))


def fitted(rows, model="shared", **keys):
    write(rows)
    sites = rows.site.nunique()
    parameters = {"min_rows": 1} | MODELS[model]
    keys = {"clients": sites, "min_updates": sites, "task.parameters": parameters} | keys
    file = "project/cox.toml" if "time" in parameters else "project/experiment.toml"
    fl.run(file, data="tables", out="run", residents=[], clock="virtual", **keys)
    return results()


def has(cell, count):
    """Returns whether a printed count or range is true."""
    low, *high = str(cell).split("–")
    return cell == "–" or int(low) <= count <= int(high[0] if high else low)


def check_against_pooled(found, rows, kind, **search):
    terms, sites, _ = found
    used = rows[rows.age < 999].dropna()
    counts = len(used), len(rows) - len(used), sum(used.died == "yes")
    assert all(map(has, sites.loc["all sites"], counts, strict=False))
    if kind == "by site":  # the term of a site with one outcome has no finite estimate
        used = used[used.groupby("site").died.transform("nunique") == 2]
    x = np.column_stack([used.age, used.stage == "II", used.stage == "III", used.creatinine])
    y = np.asarray(used.died == "yes", float)
    model = sm.Logit(y, sm.add_constant(x))
    if kind == "by site":
        model = sm.Logit(y, np.column_stack([pd.get_dummies(used.site, dtype=float), x]))
    elif kind != "shared":
        model = sm.PHReg(used.days.to_numpy(), x, y, strata=used.site.to_numpy(), ties=kind)
    fit = model.fit(disp=False, **search)
    ratios = np.exp([fit.params, *fit.conf_int().T])
    expected = np.column_stack([fit.params, fit.bse, *ratios, fit.pvalues])
    expected = expected[-4:] if kind == "by site" else expected
    np.testing.assert_allclose(terms.iloc[:, 1:], expected, rtol=1e-5)
    assert (np.abs(terms.coefficient - expected[:, 0]) < 1e-7 * expected[:, 1]).all()
    assert terms.reference["stage = III"] == "I"


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("seed", range(4))
def test_any_federation_gives_the_pooled_fit(seed, model):
    rows = patients(seed, [150, *np.random.default_rng(seed).integers(2, 40, 1 + seed), 2])
    rows.loc[rows.site == 1, ["died", "stage"]] = "no", "II"
    found = fitted(rows, model, versions=10)
    check_against_pooled(found, rows, model)
    assert "Sites without events: 1" in found[2]
    assert ("add nothing to the estimates: 1" in found[2]) == (model != "shared")


def test_a_new_project_adjusts_for_the_site_and_prints_no_small_count():
    rows = patients(0, [400, 300, 200])
    rows["age"] = rows.age.clip(upper=85) + 8 * rows.site
    rows["creatinine"] = rows.creatinine.fillna(5).mask(rows.index >= 898)
    risks = (rows.age - 60) / 20 - 2 + rows.site
    rows["died"] = np.where(np.random.default_rng(1).logistic(size=900) < risks, "yes", "no")
    write(rows)
    keys = {"residents": [], "clients": 3, "clock": "virtual", "versions": 9}
    fl.run("project/experiment.toml", data="tables", out="run", **keys)
    _, sites, _ = found = results()
    check_against_pooled(found, rows, "by site")
    assert [*sites["rows used"]] == [400, 300, "191–199", "891–899"]
    assert [*sites["rows left out"]] == [0, 0, "1–9", "1–9"]


@pytest.mark.parametrize(
    ("why", "change"),
    [
        ("Each site has only one outcome", {"died": lambda r: np.where(r.site, "yes", "no")}),
        ("within sites: creatinine", {"creatinine": lambda r: 1.1 + r.site}),
    ],
)
def test_what_the_sites_intercepts_explain_is_named(why, change):
    with pytest.raises(fl.UserError, match=why):
        fitted(patients(1).assign(**change), "by site", versions=2)


@pytest.mark.parametrize("factor", [1, 0.1])
def test_sites_without_identifiers_have_their_names_and_another_unit_is_noticed(factor, recwarn):
    file = Path("project/experiment.toml")
    file.write_text(file.read_text().replace('{ name = "patient"', "#"))
    rows = patients(0).drop(columns="patient")
    rows["site"] = rows.site.map({0: "west", 1: "a", 2: "a-b"})
    rows.loc[rows.site == "a", "creatinine"] *= factor
    _, sites, caption = found = fitted(rows, versions=10, partition="natural", progress=False)
    check_against_pooled(found, rows, "shared")
    complete = rows[rows.age < 999].dropna().site.value_counts()
    assert all(has(sites["rows used"][site], count) for site, count in complete.items())
    assert "each row counts as one patient" in caption
    assert any("creatinine differs at a:" in str(one.message) for one in recwarn) == (factor != 1)


def test_a_step_that_overshoots_is_shortened():
    rows = patients(0, [300]).replace({"stage": {"III": "I"}})
    rows["days"] += 3
    rows.loc[1:3, ["stage", "days", "died"]] = [
        ("III", 0, "yes"),
        ("I", 1, "yes"),
        ("III", 2, "yes"),
    ]
    check_against_pooled(fitted(rows, "efron"), rows, "efron", start_params=[0, 0, 6, 0])


FAULTS = {
    r"Separation.* for stage = III\.": {"died": lambda r: r.died.mask(r.stage == "III", "no")},
    "Separation.*stage = II, stage = III": {"died": lambda r: r.died.mask(r.stage == "I", "no")},
    "(Separation.*age|separates)": {
        "died": lambda r: np.where(r.age < 60, "yes", "no"),
        "days": lambda r: r.age,
    },
    r"No site has .* stage = I\.": {"stage": lambda r: r.stage.replace("I", "II")},
    r"collinear.*: age [^,]*, creatinine": {"creatinine": lambda r: r.age / 7.3},
    "constant.*creatinine": {"creatinine": 1.1},
    "No patient has an event": {"died": "no"},
    "several rows for a patient": {"patient": lambda r: r.patient // 2},
    "2 has fewer complete rows": {"creatinine": lambda r: r.creatinine.mask(r.site == 2)},
}


@pytest.mark.parametrize("model", ["shared", "by site", "efron"])
@pytest.mark.parametrize("fault", FAULTS)
def test_data_without_a_fit_are_named(fault, model):
    with pytest.raises(fl.UserError, match=fault):
        fitted(patients(1).assign(**FAULTS[fault]), model)


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ({"versions": 3}, "not converged"),
        ({"participation.sampling_rate": 0.6, "min_updates": 1}, "lacks these sites"),
        ({"max_examples": 60, "min_updates": 1}, "lacks these sites: 0"),
        ({"clients": 2, "min_updates": 2}, "3 tables"),
        ({"mode": "concurrent", "quorum": 2, "min_updates": 1}, "other coefficients"),
        ({"transfer.bits": 16}, "transfer.bits"),
        ({"update": [{"kind": "clip", "norm": 1.0}]}, "weights"),
        ({"update": [{"kind": "noise", "std": 1e-6}]}, "weights"),
        ({"strategy": "fedavg"}, "no round of newton"),
        ({"folds": 2}, "folds"),
    ],
)
def test_settings_that_would_change_the_fit_give_no_result(keys, why):
    with pytest.raises(fl.UserError, match=why):
        fitted(patients(2), **keys)


def test_float32_is_refused():
    task = Path("project/my_task.py")
    task.write_text(task.read_text().replace("(size, size)", "(size, size), np.float32"))
    with pytest.raises(fl.UserError, match="float64"):
        fitted(patients(2))


@pytest.mark.nightly
@pytest.mark.rabbitmq
@pytest.mark.timeout(600)
def test_sites_give_the_pooled_fit_and_no_statistics_of_their_times(wards):  # noqa: F811
    write(rows := patients(3))
    names = ("north", "south", "west")
    policy = Path("project/policy.toml").read_text() + "[statistics]\n"
    for name in names:
        wards.start("site", "join", wards.site(name, policy=policy), "--stay")
    wards.start("evaluator", *wards.place, "--task", "project/my_task.py:Regression")
    study = wards.propose("project/cox")
    for number, name in enumerate(names):
        wait_until(Path(name, "studies", study, "study.json").exists)
        says("site", "approve", name, study, "--data", f"tables/{number}.csv")
    run = wards.start("aggregator", "project/cox.toml", *wards.place, "--out", "run")
    assert run.wait() == 0, run.output
    check_against_pooled(results(), rows, "efron")
    assert "no site has described days" in run.output
    sent = [one for one in audit_log.read(Path("north/audit.jsonl")) if one["what"] == "sending"]
    assert sent
    assert "days" not in json.dumps(sent)
    # A task without test() also gets the table of patients, if a policy allows it.
    Path("north/policy.toml").write_text(policy + '[patient_table]\nmay_leave = ["age", "died"]\n')
    assert "died: yes" in says("study", "table", "run", *wards.place)
    check_against_pooled(found := results(), rows, "efron")
    assert found[1]["rows left out"]["north"] == "–"  # its age of 999 would follow from it
