"""What release 6f1d0fa has stored: runs, a sweep and sites, read as that release read them."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from tests.site.policies import turn_off_sandbox
from tests.stored.commands import HERE, ask, asked, fluffle, unpack, versions

EXPECTED: dict[str, Any] = json.loads((HERE / "6f1d0fa" / "expected.json").read_text())
RUNS = [name for name, found in EXPECTED.items() if isinstance(found, dict) and "versions" in found]
STOPPED = [name for name in RUNS if "resumed" in EXPECTED[name]]
#: Of a summary: what has to be read the same.
KEYS = "status versions updates_counted updates_rejected dropouts failures weights_sha256 bytes_up"


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Path:
    place = tmp_path_factory.mktemp("stored")
    unpack("6f1d0fa/stored.tar.gz", place)
    return place


@pytest.mark.parametrize("name", RUNS)
def test_a_run_is_read_as_its_release_read_it(name: str, stored: Path) -> None:
    run, before = stored / "runs" / name, EXPECTED[name]
    summary = asked("show", run)["summary"]
    assert {key: summary[key] for key in KEYS.split()} == {key: before[key] for key in KEYS.split()}
    assert round(summary["metrics"]["accuracy"], 6) == before["accuracy"]
    assert (summary["epsilon"] and round(summary["epsilon"], 4)) == before["epsilon"]
    # The noise of this one was the operating system's: its updates cannot be replayed
    replays = (run / "updates").exists() and name != "private-stopped"
    assert asked("verify", run, *["--replay"] * replays)["problems"] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", STOPPED)
def test_a_run_goes_on(name: str, stored: Path, tmp_path: Path) -> None:
    run = shutil.copytree(stored / "runs" / name, tmp_path / name)
    before = versions(run)
    file = stored / f"{name.removesuffix('-stopped')}.toml"
    pause = ("--set", "participation.pause_s=[0.3,0.5]", "--set", "experiment.versions=5")
    summary = asked("run", file, "--out", run, *pause)
    assert (summary["status"], summary["versions"]) == ("finished", 5)
    assert versions(run)[: len(before)] == before
    assert asked("verify", run)["problems"] == []
    if name == "state-stopped":  # each client counted its turns on, from what it had kept
        turns: dict[str, list[float]] = {}
        for client, metrics in ask(run, "SELECT client, metrics FROM updates WHERE version > 0"):
            turns.setdefault(client, []).append(json.loads(metrics)["turns"])
        assert all(sorted(mine) == [*range(1, len(mine) + 1)] for mine in turns.values())


def test_a_model_and_a_sweep_are_read(stored: Path, tmp_path: Path) -> None:
    code, _, err = fluffle(
        *("export", stored / "runs" / "plain", "--format", "npz", "--out", tmp_path / "m.npz")
    )
    assert code == 0, err
    with np.load(tmp_path / "m.npz") as made:
        assert {made[name].shape for name in made.files} == {(6, 3), (3,)}
    assert len(asked("results", stored / "runs" / "sweep")) == EXPECTED["results of the sweep"]


@pytest.mark.slow
def test_sites_keep_their_keys_and_their_logs(
    stored: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(stored)  # a site's file names its data from there
    turn_off_sandbox("sites/north")
    code, out, err = fluffle("site", "check", "--offline", "sites/north")
    assert [code, *re.findall(r"\b[0-9a-f]{64}\b", out + err)] == EXPECTED["site check"]
    for name in ("north", "south"):
        log = f"sites/{name}/audit.jsonl"
        assert asked("audit", "verify", log) == EXPECTED[log]


@pytest.fixture
def readers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unpack("6f1d0fa/readers.tar.gz", tmp_path)
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.tensorflow
@pytest.mark.usefixtures("readers")
def test_a_run_keeps_the_order_of_classes_of_its_release() -> None:
    for last in (33, 36):  # first by the release's rule, then by the stored description
        run = fl.run("shapes.toml", out="runs/shapes", slots=1, versions=last, progress=False)
        assert run.accuracy == 1
    assert run.classes[:5] == ("0", "1", "10", "11", "2")


@pytest.mark.slow
@pytest.mark.tensorflow
@pytest.mark.usefixtures("readers")
def test_a_run_keeps_the_row_numbers_that_its_release_read() -> None:
    Path("runs/index/model.keras").unlink()
    assert fl.load("runs/index").model.input_shape == (None, 3)
    before = versions(Path("runs/index"))
    run = fl.run("keras.toml", out="runs/index", clock="virtual", versions=14, progress=False)
    assert versions(run.folder)[0] == before[0]
    assert len(versions(run.folder)) == 15
    # The simulation has trained again. Only if this processor rounds as the one of the stored run
    # did, the versions are the same, and the old run need not be kept.
    is_repeated = versions(run.folder)[: len(before)] == before
    assert [versions(old) for old in run.folder.glob("replaced-*")] == [before] * (not is_repeated)
    assert run.columns[1:] == ("age", "stay")
