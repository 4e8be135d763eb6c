"""Folds, validators and a study's table in a simulation."""

import shutil
from contextlib import chdir
from pathlib import Path

import pytest

import fluffle as fl
from fluffle.schemas import UserError
from tests.cli import says
from tests.heart import SIMULATED, expected_aucs, table_of, write_study

pytestmark = pytest.mark.slow

KEYS = {
    "residents": None,
    "clients": 2,
    "partition": "natural",
    "data": "tables",
    "progress": False,
}


@pytest.fixture(scope="module")
def swept(tmp_path_factory):
    folder = tmp_path_factory.mktemp("folds")
    with chdir(folder):
        rows = write_study()
        grids = "--grid=learning_rate=0.01,2.0", "--grid=validators=a,c"
        says("sweep", "heart.toml", *grids, *SIMULATED, "--out=s")
        return folder, rows, table_of("s")


@pytest.fixture(autouse=True)
def inside(swept, monkeypatch):
    monkeypatch.chdir(swept[0])


@pytest.mark.nightly
@pytest.mark.parametrize("validator", ["a", "c"])
def test_each_hospital_that_is_left_out_gets_the_table_of_a_plain_loop(swept, validator):
    _, rows, table = swept
    lines = {line["site"]: line for line in table if line["validators"] == validator}
    expected = expected_aucs(rows, "s", validator)
    assert {name: one["value"] for name, one in lines.items()} == pytest.approx(expected, abs=0.004)
    for site, own in rows.groupby("site"):
        line = lines[site]
        assert line["value"] == pytest.approx(expected[site], abs=1e-6)
        assert line["low"] < line["value"] < line["high"]
        assert (line["patients"], line["outcomes"]) == (own.id.nunique(), sum(own.ill == "yes"))
        assert (line["trained"] == "yes") == line["chose_model"] == (site != validator)
        assert line["training.learning_rate"] == "2.0"


@pytest.mark.nightly
def test_a_sweeps_table_has_folds_as_folds_and_the_deciding_metric():
    text = says("results", "s", "--over-seeds", "--format=markdown", "--caption")
    assert "over 2 folds" in text
    assert "Auc" in text
    assert [(row["seeds"], row["number_of_folds"]) for row in fl.Sweep("s").table_rows()] == [
        (1, 2)
    ] * 4


@pytest.mark.nightly
def test_the_report_has_the_table_and_no_test_over_folds():
    runs = sorted(Path("s").glob("*validators=c*"))
    says("report", *runs, "--out=report")
    page = Path("report/report.html").read_text()
    assert all(f'id="{name}"' in page for name in ("forest", "roc", "calibration"))
    assert all(words in page for words in ("2 of 3", "optimistic", "means over folds"))
    assert "t-test" not in page


@pytest.mark.nightly
def test_a_validator_has_no_part_in_the_encoding(swept):
    _, rows, _ = swept
    text = Path("heart.toml").read_text().replace(", standardize = [0, 1]", "")
    Path("unscaled.toml").write_text(text)
    run = fl.run("unscaled.toml", fold=1, out="unscaled", clock="virtual", **KEYS)
    encoding = fl.Encoding.model_validate_json((run.folder / "model.encoding.json").read_text())
    mean = rows[(rows.site != "c") & (rows.fold == 0)].u.mean()
    assert encoding.columns[0].standardize[0] == pytest.approx(mean, abs=1e-4)


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"task": "fixed.py:Heart"}, r"task\.folds and task\.validators.*task=self"),
        ({"validators": "d"}, "'d'.*a, b, c"),
        ({"validators": ["a", "b", "c"]}, "all clients"),
        ({"fold": 2}, "0 to 1"),
        ({"folds": None}, "test="),
    ],
)
def test_what_would_not_be_followed_is_refused(keys, cause, tmp_path):
    Path("fixed.py").write_text(Path("heart.py").read_text().replace("task=self", "test=0.2"))
    with pytest.raises(UserError, match=cause):
        fl.run("heart.toml", out=tmp_path, clock="virtual", **KEYS | keys)


def test_a_tiny_hospital_with_one_outcome_counts_among_all_and_keeps_their_interval(swept):
    _, rows, _ = swept
    tiny = rows[(rows.site == "b") & (rows.ill == "no")].groupby("fold").head(2).assign(site="d")
    shutil.copytree("tables", "four")
    tiny.to_csv("four/d.csv", index=False)
    keys = KEYS | {"clients": 3, "data": "four", "every_updates": 3}
    fl.sweep("heart.toml", [], out="tiny", **keys)
    lines = {line["site"]: line for line in table_of("tiny")}
    assert (lines["d"]["value"], lines["d"]["outcomes"]) == (None, 0)
    assert lines["together"]["examples"] == 404
    assert lines["together"]["low"] < lines["together"]["value"] < lines["together"]["high"]
    tiny[tiny.fold == 0].to_csv("four/d.csv", index=False)
    with pytest.raises(UserError, match=r"examples of d\..*task\.validators"):
        fl.run("heart.toml", out="lost", clock="virtual", **keys)
