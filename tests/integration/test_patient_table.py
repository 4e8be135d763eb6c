"""The table of patients against pandas, in a simulation and on a real broker."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from tests.cli import says
from tests.heart import table_of, write_study
from tests.integration.site_actions import approve, sent
from tests.integration.study_federation import wards as wards
from tests.site.policies import write_policy

pytestmark = pytest.mark.timeout(600)

MORE = """columns = [
  { name = "pulse", unit = "1/min", range = [30, 250], may_be_empty = true },
  { name = "pain", categories = ["none", "<b>", "rare"], may_be_empty = true },"""


def write_gaps():
    """Returns the rows that the study uses. Site b lacks a quarter of its pulses."""
    rows = write_study().reset_index(drop=True)
    rng = np.random.default_rng(1)
    rows["pulse"] = rng.normal(np.where(rows.site == "a", 70, 120), 8).round()
    rows["pain"] = rng.choice(["none", "<b>", None], len(rows))
    rows.loc[(rows.site == "b") & (rows.id <= 20), "pulse"] = np.nan
    rows.loc[(rows.site == "a") & (rows.id <= 3), "pain"] = "rare"
    rows.loc[(rows.site == "a") & (rows.id == 9), "pulse"] = 999
    for site, own in rows.groupby("site"):
        own.to_csv(f"tables/{site}.csv", index=False)
    text = Path("heart.toml").read_text().replace("columns = [", MORE)
    Path("heart.toml").write_text(text.replace("versions = 3", "versions = 1"))
    np.savez("zero.npz", w=np.zeros(8, np.float32), b=np.zeros(1, np.float32))
    return rows[rows.pulse != 999]


def compare(rows, tolerance):
    """Returns the table's sites, and the site and column of each count that is not exact."""
    cells = json.loads(Path("out/study-figures/patients.json").read_text())
    for cell in cells:
        own = rows[rows.site != "c" if cell["kind"] == "together" else rows.site == cell["site"]]
        values = own.get(cell["column"], pd.Series())
        assert cell["trained"] == (cell["site"] != "c")
        if cell["figure"] == "mean":
            expected = pytest.approx((values.mean(), values.std()), abs=tolerance * values.std())
            assert (cell["mean"], cell["deviation"]) == expected
        elif cell["count_low"] is not None:
            count = {
                "patients": own.id.groupby(own.site).nunique().sum(),
                "rows": len(own),
                "rows left out": 2 * any(own.site == "a"),
                "category": sum(values == cell["category"]),
                "missing": values.isna().sum(),
            }[cell["figure"]]
            high = cell["count_high"]
            assert cell["count_low"] <= count <= (count if high is None else high)
    return [*dict.fromkeys(one["site"] for one in cells)], {
        (one["site"], one["column"])
        for one in cells
        if one["figure"] != "mean" and one["count_high"] != (one["count_low"] or 0)
    }


@pytest.mark.nightly
def test_a_simulated_study_has_the_figures_of_pandas(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = write_gaps()
    keys = {"residents": None, "clients": 2, "partition": "natural", "every_updates": 2}
    with pytest.warns(UserWarning, match="pulse differs at a"):
        fl.run("heart.toml", data="tables", out="out", clock="virtual", progress=False, **keys)
    assert all("value" in line for line in table_of("out"))
    assert compare(rows, 1e-6) == (["a", "b", "together", "c"], set())
    Path("tables").rename("gone")
    assert "| pulse missing | 0 | **40 (25)** |" in says("study", "table", "out")
    assert "pulse differs at “a”" in says("study", "table", "out")
    says("report", "out", "--out=report")
    assert "pain: &lt;b&gt;" in Path("report/report.html").read_text()


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_each_policy_decides_and_the_answers_are_stored(wards):
    rows = write_gaps()
    # At b, only one fold has few patients with the outcome.
    rare = (rows.site == "b") & (rows.fold == 1)
    rows.loc[rare, "ill"] = np.where(np.arange(rare.sum()) < 6, "yes", "no")
    rows[rows.site == "b"].to_csv("tables/b.csv", index=False)
    closed = "[evaluation]\nintervals = true\n"
    opened = f"{closed}[patient_table]\nmin_count = 5\n"
    for name, policy in {"a": opened, "b": opened, "c": closed}.items():
        wards.start("site", "join", wards.site(name, policy=policy), "--stay")
    study = wards.propose("heart")
    for site in "abc":
        approve(site, study)
    lead = wards.lead("heart", "out")
    assert lead.wait() == 0, lead.output
    latex = says("study", "table", "out", *wards.place, "--format=latex")
    assert r"“c”, because the site's policy has no [patient\_table]" in latex
    write_policy("c", opened)
    says("study", "table", "out", *wards.place, "--again")
    table_of("out")
    withheld = {("a", None), ("a", "pain"), ("b", "ill")}
    withheld |= {("together", column) for _, column in withheld}
    assert compare(rows, 0.01) == (["a", "b", "together", "c"], withheld)
    first, again = (one for one in sent("a") if one.get("subject") == "patient-table")
    assert ("approved_at" in first, again["repeats"]) == (False, True)
    report = " ".join(says("site", "report", "c", study).split())
    assert "tables of all patients, without noise: 1 " in report
    assert "summaries of pulse, pain, u, v, ill" in report
