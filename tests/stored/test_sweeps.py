"""A sweep of each format of plans opens and continues."""

import json
import shutil
from pathlib import Path

import pytest

import fluffle as fl
from tests.stored.checks import about, expected_of, of_release
from tests.stored.commands import asked, fluffle

pytestmark = pytest.mark.usefixtures("unpacked")


@of_release("3bd0e44")
def test_a_sweep_does_only_what_is_left(tmp_path: Path) -> None:
    sweep = shutil.copytree(Path("runs/sweep-stopped"), tmp_path / "sweep")
    finished = sweep / "FedBuff,seed=42" / "summary.json"
    before = finished.read_bytes()
    cases = ("--case", "cases.toml", "--seeds", 2, "--set", "versions=6")
    rows = asked("sweep", "lean.toml", *cases, "--out", sweep)["rows"]
    results = [[row["case"], row["seed"], round(row["accuracy"], 6)] for row in rows]
    assert results == expected_of("3bd0e44")["sweep-stopped resumed"]["rows"]
    assert finished.read_bytes() == before


@of_release("9a5bdb99")
def test_a_sweep_has_its_folds_its_final_model_and_its_table() -> None:
    sweep = fl.Sweep(Path("runs/plan"))
    assert (len(sweep.runs), len(sweep.final_models), sweep.left) == (2, 1, 0)
    assert (sweep.tuning, sweep.chosen) == (None, {})
    code, out, err = fluffle("study", "table", sweep.folder, "--format", "json")
    assert code == 0, err
    for row, before in zip(json.loads(out), expected_of("9a5bdb99")["table of plan"], strict=True):
        assert {key: row[key] for key in before} == about(before)


@of_release("adc45d4e")
def test_a_tuned_sweep_keeps_its_choice() -> None:
    sweep = fl.Sweep(Path("runs/tuned"))
    assert (len(sweep.runs), sweep.left) == (4, 0)
    assert [[*values.values()] for values in sweep.chosen.values()] == [[0.5], [0.5]]
