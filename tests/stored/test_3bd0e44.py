"""What release 0.2.0 (3bd0e44) has stored: runs, sweeps and sites, read as it read them."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from tests.site.policies import turn_off_sandbox
from tests.stored.checks import KEYS, digest_of
from tests.stored.commands import ask, asked, fluffle, versions
from tests.stored.release_3bd0e44 import EXPECTED, check_continues_apart
from tests.stored.release_3bd0e44 import RELEASE as RELEASE  # the fixture `unpacked` reads it

RUNS = [name for name, facts in EXPECTED.items() if isinstance(facts, dict) and "export" in facts]
#: A process has only one engine, and Flower changes its process. So these continue in another one.
APART = ["jax-virtual-stopped", "flower-real-stopped"]
STOPPED = [name for name in RUNS if f"{name} resumed" in EXPECTED and name not in APART]


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_a_run_is_read_as_its_release_read_it(name: str, runs: Path, tmp_path: Path) -> None:
    run, before = runs / name, EXPECTED[name]
    summary = asked("show", run)["summary"]
    assert {key: summary[key] for key in KEYS.split()} == {key: before[key] for key in KEYS.split()}
    assert round((summary["metrics"] or {}).get("accuracy", -1), 6) == before["accuracy"]
    # The noise of the private run was the operating system's, so it cannot be replayed
    replays = (run / "updates").exists() and name != "private-real-stopped"
    assert asked("verify", run, *["--replay"] * replays)["problems"] == []
    code, _, err = fluffle("export", run, "--format", "npz", "--out", tmp_path / "model.npz")
    assert code == 0, err
    with np.load(tmp_path / "model.npz") as arrays:
        assert digest_of(arrays[key] for key in sorted(arrays.files)) == before["export"]


@pytest.mark.slow
@pytest.mark.parametrize("name", STOPPED)
def test_a_run_continues(name: str, runs: Path, tmp_path: Path) -> None:
    run = shutil.copytree(runs / name, tmp_path / name)
    before, expected = versions(run), EXPECTED[f"{name} resumed"]
    experiment, clock, _ = name.split("-")
    summary = asked("run", f"{experiment}.toml", "--clock", clock, "--out", run)
    assert (summary["status"], summary["versions"]) == ("finished", expected["versions"])
    assert summary["metrics"]["accuracy"] > 0.5
    assert versions(run)[: len(before)] == before
    assert asked("verify", run)["problems"] == []
    if clock == "virtual":  # the same model as without the interruption
        assert summary["weights_sha256"] == expected["weights_sha256"]
    if experiment == "state":  # each client continued to count its turns
        turns: dict[str, list[float]] = {}
        counted = (
            "SELECT client, metrics FROM updates WHERE disposition = 'counted' AND version > 0"
        )
        for client, metrics in ask(run, counted):
            turns.setdefault(client, []).append(json.loads(metrics)["turns"])
        assert all(sorted(own) == [*range(1, len(own) + 1)] for own in turns.values())


@pytest.mark.slow
def test_a_run_of_jax_continues(runs: Path, tmp_path: Path) -> None:
    words = ("run", "jax.toml", "--clock", "virtual")
    check_continues_apart(runs / "jax-virtual-stopped", tmp_path, *words)


def test_a_sweep_does_only_what_is_left(runs: Path, tmp_path: Path) -> None:
    sweep = shutil.copytree(runs / "sweep-stopped", tmp_path / "sweep")
    finished = sweep / "FedBuff,seed=42" / "summary.json"
    before = finished.read_bytes()
    cases = ("--case", "cases.toml", "--seeds", 2, "--set", "versions=6")
    rows = asked("sweep", "lean.toml", *cases, "--out", sweep)["rows"]
    results = [[row["case"], row["seed"], round(row["accuracy"], 6)] for row in rows]
    assert results == EXPECTED["sweep-stopped resumed"]["rows"]
    assert finished.read_bytes() == before


def test_the_models_of_a_moved_sweep_are_built(runs: Path) -> None:
    assert [bool(run.model) for run in fl.Sweep(runs / "sweep")] == [True] * 4


@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_keras_model_is_built_with_and_without_its_data(runs: Path, tmp_path: Path) -> None:
    expected = EXPECTED["model of keras-virtual"]["weights"][0]
    assert digest_of(fl.load(runs / "keras-virtual", code=".").model.get_weights()) == expected
    code, _, err = fluffle("export", runs / "keras-virtual", "--out", tmp_path / "m.keras")
    assert code == 0, err
    classes = json.loads((tmp_path / "m.names.json").read_text())["classes"]
    assert classes == EXPECTED["model of keras-virtual"]["classes"]
    shutil.copy("visits.py", tmp_path)
    model = fl.load(runs / "keras-virtual", code=tmp_path).model
    assert digest_of(model.get_weights()) == expected


@pytest.mark.slow
@pytest.mark.usefixtures("runs")
def test_sites_keep_their_keys_and_their_logs() -> None:
    turn_off_sandbox("sites/north")
    code, out, err = fluffle(
        "site", "check", "--offline", "sites/north", "--experiment", "sites.toml"
    )
    assert [code, *sorted({*re.findall(r"\b[0-9a-f]{64}\b", out + err)})] == EXPECTED["site check"]
    for name in ("north", "south-2"):
        log = f"sites/{name}/audit.jsonl"
        assert EXPECTED[log].items() <= asked("audit", "verify", log).items()
