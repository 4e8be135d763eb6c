"""Run folders with a ledger of format 0: each is read, verified, replayed, copied and resumed."""

import gzip
import json
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from fluffle.monitor.live.run_discovery import RunDiscovery
from fluffle.report.run_data import read_runs
from fluffle.schemas import Experiment
from fluffle.sweeps.results import run_folders
from tests.stored.commands import HERE, asked, fluffle, unpack

pytestmark = pytest.mark.slow

KEPT = "aggregation.keep_updates=true"
#: Run folder -> its experiment file, and the settings that it was begun with beside it.
RUNS: dict[str, tuple[str, ...]] = {
    "fedavg-concurrent": ("weather.toml", KEPT, "aggregation.strategy=fedavg"),
    "hardware": ("hw.toml",),
    "plain-stopped": ("weather.toml", KEPT),
    "private": ("privacy.toml", KEPT),
}

#: The task of these runs without TensorFlow: the same weights, by the same names.
IN_NUMPY = """
import numpy as np

from fluffle import ArrayTask


class Weather(ArrayTask):
    def weights(self):
        return {"0": np.zeros((3, 1), np.float32), "1": np.zeros(1, np.float32)}

    def client_indices(self, client):
        return np.arange(100)

    def train(self, w, client, rng, state):
        x = np.random.default_rng(int(client)).normal(size=(100, 3)).astype(np.float32)
        wrong = x @ w["0"][:, 0] + w["1"] - x.sum(axis=1) - 2
        w["0"] -= 0.1 * (x.T @ wrong)[:, None] / 100
        w["1"] -= 0.1 * wrong.mean()
        return w, 100, {"loss": float(np.square(wrong).mean())}, {}

    def evaluate(self, w):
        return {"loss": float(np.square(w["0"] - 1).sum() + np.square(w["1"] - 2).sum())}
"""


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Path:
    place = tmp_path_factory.mktemp("stored")
    unpack("26beb61/runs.tar.gz", place / "runs")
    unpack("26beb61/tasks.tar.gz", place / "numpy")
    (place / "numpy" / "weather.py").write_text(IN_NUMPY)
    return place


@pytest.fixture
def copy_of(stored: Path, tmp_path: Path) -> Callable[[str], Path]:
    """Copies a run folder, to be changed."""
    return lambda name: shutil.copytree(stored / "runs" / name, tmp_path / "runs" / name)


def versions(folder: Path) -> list[str]:
    """The hash of each, from the tables themselves."""
    with closing(sqlite3.connect(folder / "ledger.sqlite")) as db:
        rows = db.execute("SELECT weights_sha256 FROM versions ORDER BY version").fetchall()
    return [sha256 for (sha256,) in rows]


def clock_of(folder: Path) -> str:
    with closing(sqlite3.connect(folder / "ledger.sqlite")) as db:
        ((clock,),) = db.execute("SELECT value FROM meta WHERE key = 'clock'").fetchall()
    return str(clock)


def test_an_experiment_in_a_ledger_means_what_it_meant() -> None:
    # Given 400 experiments with keys drawn at random, and what that release said of each
    lines = gzip.decompress((HERE / "26beb61" / "experiments.jsonl.gz").read_bytes()).splitlines()
    assert len(lines) == 400
    for line in lines:
        written = json.loads(line)
        experiment = Experiment.stored(json.dumps(written["experiment"]))
        holds = {name: getattr(experiment, name) for name in written["holds"]}
        assert holds == written["holds"], written["experiment"]["aggregation"]


@pytest.mark.parametrize("name", RUNS)
def test_a_run_is_read_and_verified(name: str, stored: Path, tmp_path: Path) -> None:
    run, made = stored / "runs" / name, versions(stored / "runs" / name)
    # When each command that reads looks at it
    summary = asked("show", run)["summary"]
    assert (summary["versions"], summary["weights_sha256"]) == (len(made) - 1, made[-1])
    assert asked("status", run)["run"]["versions"] == len(made) - 1
    assert asked("results", run)[0]["versions"] == len(made) - 1
    assert asked("verify", run)["problems"] == []
    assert fluffle("export", run, "--format", "npz", "--out", tmp_path / "model.npz")[0] == 0
    # Then a copy is a run as well
    code, _, err = fluffle("backup", run, tmp_path / "copy")
    assert code == 0, err
    assert versions(tmp_path / "copy") == made


@pytest.mark.parametrize("name", RUNS)
def test_a_replay_applies_the_rules_of_its_release_or_says_that_it_cannot(
    name: str, stored: Path
) -> None:
    code, out, err = fluffle("verify", stored / "runs" / name, "--replay")
    if KEPT not in RUNS[name]:
        assert (code, "has no updates to replay" in err) == (2, True)
    elif name.startswith("private"):
        assert (code, "cannot be recomputed" in err) == (2, True)
    else:
        assert (code, "byte for byte the same" in out) == (0, True), err or out


def resume(run: Path, tasks: Path, more: int = 1) -> tuple[list[str], list[str]]:
    """Make so many versions more; the hashes before and after."""
    file, *settings = RUNS[run.name]
    before = versions(run)
    code, _, err = fluffle(
        *("run", tasks / file, "--out", run, "--json", "--clock", clock_of(run), "--slots", "2"),
        *(word for one in settings for word in ("--set", one)),
        *("--set", f"experiment.versions={len(before) - 1 + more}"),
    )
    assert code == 0, err
    assert asked("verify", run)["problems"] == []
    return before, versions(run)


@pytest.mark.parametrize("name", RUNS)
def test_a_run_goes_on(
    name: str, stored: Path, copy_of: Callable[[str], Path], capfd: pytest.CaptureFixture[str]
) -> None:
    before, after = resume(run := copy_of(name), stored / "numpy")
    if clock_of(run) == "real":
        assert after[: len(before)] == before
        assert len(after) == len(before) + 1
    else:  # another task, another version 0: the run as it was is kept, and that is said
        assert after[0] != before[0]
        assert versions(run / "replaced-1") == before
        assert "the old run" in capfd.readouterr().err
    if not name.startswith("private") and KEPT in RUNS[name]:
        assert fluffle("verify", run, "--replay")[0] == 0


@pytest.mark.parametrize("name", ["hardware"])
def test_a_finished_run_that_is_asked_for_again_is_left_alone(
    name: str, stored: Path, copy_of: Callable[[str], Path]
) -> None:
    before, after = resume(run := copy_of(name), stored / "numpy", more=0)
    assert after == before
    assert not [*run.glob("replaced-*")]


def test_a_replay_knows_a_run_that_two_releases_led_by_different_rules(
    stored: Path, copy_of: Callable[[str], Path]
) -> None:
    # Given a run that went on under 6f1d0fa, whose ledgers do not say that weights are averaged
    resume(run := copy_of("fedavg-concurrent"), stored / "numpy")
    with closing(sqlite3.connect(run / "ledger.sqlite")) as db, db:
        db.execute(
            "UPDATE meta SET value = json_remove(value, '$.aggregation.averages')"
            " WHERE key = 'experiment'"
        )
    (run / "ledger.sha256").unlink()
    # Then it is not called wrong
    assert asked("verify", run)["problems"] == []
    code, _, err = fluffle("verify", run, "--replay")
    assert (code, "continued it and averaged deltas" in err) == (2, True)


def test_one_unreadable_run_never_hides_the_others(
    copy_of: Callable[[str], Path], caplog: pytest.LogCaptureFixture
) -> None:
    # Given a folder of runs, one with an experiment of another release, one damaged
    others = {"hardware", "topk-clip", "trimmed-q3"}
    for name in (*others, "plain", "krum-q3"):
        runs = copy_of(name).parent
    with closing(sqlite3.connect(runs / "plain" / "ledger.sqlite")) as db, db:
        experiment = json.dumps({"training": {"warp": 9}})
        db.execute("UPDATE meta SET value = ? WHERE key = 'experiment'", (experiment,))
    (runs / "krum-q3" / "ledger.sqlite").write_bytes(b"no ledger" * 1000)
    # When all are looked at
    code, out, err = fluffle("results", runs, "--format", "json")
    # Then the others are there, and what is wrong with the two is said in a line each
    assert code == 0
    assert {Path(row["run"]).name for row in json.loads(out)} == others
    assert "training.warp" in err
    assert "krum-q3/ledger.sqlite" in err
    # And so it is in a report, and on the live page
    caplog.clear()
    assert {run.label for run in read_runs(run_folders([runs]))} == others
    assert "training.warp" in caplog.text
    assert {run["label"] for run in RunDiscovery([runs]).state(None)["runs"]} == others
    assert "plain cannot be shown" in caplog.text
    assert "krum-q3 cannot be shown" in caplog.text
    # And alone it is a line with exit code 2
    for command in ("show", "status", "results", "export", "verify"):
        code, out, err = fluffle(command, runs / "plain")
        assert (code, "training.warp" in err) == (2, True), command
