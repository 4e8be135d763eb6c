"""What release 0.3.0 (5e5d2ac1) has stored: runs, checkpoints, sweeps and sites."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import fluffle as fl
from fluffle.organiser.studies.proposals import study_of
from fluffle.simulation.checkpoints import Checkpoint, UnusableCheckpoint
from tests.stored.checks import check_continues, check_read, expected_of
from tests.stored.commands import asked, fluffle, unpack, versions

RELEASE = "5e5d2ac1"
EXPECTED = expected_of(RELEASE)
RUNS = [name for name, facts in EXPECTED.items() if isinstance(facts, dict) and "export" in facts]
STOPPED = [
    name
    for name in RUNS
    if f"{name} resumed" in EXPECTED and not name.startswith(("torch", "flower"))
]


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_a_run_is_read_as_its_release_read_it(name: str, runs: Path, tmp_path: Path) -> None:
    check_read(runs / name, EXPECTED[name], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", STOPPED)
def test_a_run_continues_without_training_again(name: str, runs: Path, tmp_path: Path) -> None:
    check_continues(shutil.copytree(runs / name, tmp_path / name), EXPECTED)


def test_a_finished_run_goes_on_to_a_higher_limit(runs: Path, tmp_path: Path) -> None:
    run = shutil.copytree(runs / "state-virtual", tmp_path / "run")
    before = versions(run)
    higher = ("--set", "experiment.versions=14", "--slots", 1)
    summary = asked("run", "state.toml", "--clock", "virtual", *higher, "--out", run)
    assert (summary["versions"], versions(run)[: len(before)]) == (14, before)
    assert 0 < (tmp_path / "trainings").stat().st_size < summary["updates_counted"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "old", "new"),
    [("linear.py", "rate / len(y)", "rate / len(x) / 2"), ("points.csv", "cedar", "elm")],
)
def test_other_code_or_data_are_refused(
    file: str, old: str, new: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack("5e5d2ac1/stored.tar.gz", tmp_path)
    monkeypatch.chdir(tmp_path)
    Path(file).write_text(Path(file).read_text().replace(old, new))
    words = ["run", "table.toml", "--out", "runs/table-real-stopped"]
    done = subprocess.run([sys.executable, "-m", "fluffle", *words], capture_output=True, text=True)
    assert (done.returncode, file in done.stderr) == (2, True), done.stderr


@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_client_of_a_keras_run_has_its_own_model(runs: Path, tmp_path: Path) -> None:
    import keras

    own = tmp_path / "own.keras"
    code, _, err = fluffle("export", runs / "keras-virtual", "--client", 1, "--out", own)
    assert code == 0, err
    content = b"".join(one.tobytes() for one in keras.models.load_model(own).get_weights())
    assert hashlib.sha256(content).hexdigest()[:16] == EXPECTED["models of keras-virtual"]["1"]


@pytest.mark.usefixtures("runs")
def test_a_study_has_the_hash_that_sites_have_approved() -> None:
    purpose = "Tell three kinds of trees apart (points)."
    study = study_of(fl.load("runs/study").experiment, Path.cwd(), purpose)
    assert study.sha256 == EXPECTED["hash of the study"]


def test_a_flipped_bit_that_hides_states_is_noticed(runs: Path, tmp_path: Path) -> None:
    run = shutil.copytree(runs / "state-virtual-stopped", tmp_path / "run")
    (path,) = run.glob(".checkpoint/*/state.zip")
    content = bytearray(path.read_bytes())
    content[content.rindex(b"clients/0") - 13] ^= 128  # the length of this entry's comment
    path.write_bytes(content)
    with pytest.raises(UnusableCheckpoint, match="damaged"):
        Checkpoint(run)


@pytest.mark.slow
def test_a_sweep_does_only_what_is_left(runs: Path, tmp_path: Path) -> None:
    sweep = shutil.copytree(runs / "sweep-stopped", tmp_path / "sweep")
    summaries = {path: path.read_bytes() for path in sweep.glob("*/summary.json")}
    cases = ("--case", "cases.toml", "--seeds", 2, "--slots", 1)
    rows = asked("sweep", "paced.toml", *cases, "--out", sweep)["rows"]
    results = [[row["case"], row["seed"], round(row["accuracy"], 6)] for row in rows]
    assert results == EXPECTED["sweep-stopped resumed"]["rows"]
    assert all(path.read_bytes() == old for path, old in summaries.items() if b'"finished"' in old)


@pytest.mark.usefixtures("runs")
@pytest.mark.parametrize("site", [name for name in EXPECTED if name.startswith("sites/")])
def test_a_site_keeps_its_decisions_and_its_log(site: str) -> None:
    studies = asked("site", "studies", site)["studies"]
    decisions = {one["name"]: [one["state"], one["sha256"]] for one in studies}
    assert decisions == EXPECTED[site]["studies"]
    audit = asked("audit", "verify", f"{site}/audit.jsonl")
    assert [audit["entries"], audit["head"]] == EXPECTED[site]["audit"]
