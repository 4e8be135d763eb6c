"""Successive halving: the best by validation examples go on, with all seeds; and budgets."""

import json
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.base.durations import seconds_of
from fluffle.commands.sweep import halving_of
from fluffle.sweeps.halving import SCORES
from tests.toy import write_toy

pytestmark = pytest.mark.slow

#: What the task measures on test examples would choose the other way round.
MEASURED = '"accuracy": float((chances.argmax(axis=1) == y).mean())'
OPPOSITE = '"accuracy": 1 - self.rate, "validation_accuracy": self.rate'
RATES = {"task.parameters": [{"rate": rate} for rate in (0.1, 0.5, 0.2, 0.4, 0.3)]}
HALVING = fl.Halving(2, factor=2)


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    file = write_toy(tmp_path / "mine")
    code = file.parent / "clouds.py"
    assert MEASURED in code.read_text()
    code.write_text(code.read_text().replace(MEASURED, OPPOSITE))
    return file


def sweep(toy: Path, grid: Any = RATES, **more: Any) -> fl.Sweep:
    given = {"seeds": 2, "out": "s", "progress": False, "halving": HALVING, "versions": 8}
    return fl.sweep(toy, grid, **{**given, **more})


def made_at(sweep: fl.Sweep) -> dict[str, int]:
    return {run.folder.name: (run.folder / "events.jsonl").stat().st_mtime_ns for run in sweep}


def lengths(sweep: fl.Sweep) -> dict[float, set[tuple[int, int]]]:
    """By rate, the seed and the versions of each run."""
    found: dict[float, set[tuple[int, int]]] = {}
    for row in sweep.rows():
        found.setdefault(row["parameters"]["rate"], set()).add((row["seed"], row["versions"]))
    return found


def test_the_best_by_validation_examples_go_on_with_all_their_seeds(toy: Path) -> None:
    # When five settings are halved, from two versions to eight
    done = sweep(toy)
    # Then three of them go on, and two of these to the end; whatever the test examples say
    assert lengths(done) == {
        **{rate: {(42, 2), (43, 2)} for rate in (0.1, 0.2)},
        **{0.3: {(42, 4), (43, 4)}},
        **{rate: {(42, 8), (43, 8)} for rate in (0.4, 0.5)},
    }
    # And the tables say who was stopped where
    stopped = {row["parameters"]["rate"]: row["stopped_at"] for row in done.table_rows()}
    after_two = dict.fromkeys((0.1, 0.2), "2 versions")
    assert stopped == {**after_two, 0.3: "4 versions", 0.4: None, 0.5: None}
    assert done.left == 0
    # And who went to the end has the bytes of a run by itself
    best = next(run for run in done if run.experiment.task.parameters == {"rate": 0.5})
    alone = fl.run(
        *(toy,),
        clock="virtual",
        progress=False,
        task={"parameters": {"rate": 0.5}, "validation": 0.1},
    )
    assert best.summary["weights_sha256"] == alone.summary["weights_sha256"]


@pytest.mark.nightly
def test_a_halving_that_was_stopped_goes_on_and_decides_the_same(toy: Path) -> None:
    # Given a halving that is interrupted in its second rung
    long = {"versions": 80, "halving": fl.Halving(20, 2), "every_updates": 300}

    def interrupt() -> None:
        while not (Path("s") / SCORES).exists():
            time.sleep(0.002)
        signal.raise_signal(signal.SIGINT)

    threading.Thread(target=interrupt, daemon=True).start()
    with pytest.raises(fl.SweepStopped) as stopped:
        sweep(toy, **long)
    before = stopped.value.sweep
    assert 0 < before.left < 20
    made = made_at(before)
    # When the same call is made again
    done = sweep(toy, **long)
    # Then runs that were stopped in the first rung are as they were
    first = {name for name in made if "0.1" in name}
    assert len(first) == 2
    assert {name: made_at(done)[name] for name in first} == {name: made[name] for name in first}
    # And all is as if nothing had happened
    undisturbed = sweep(toy, out="u", **long)
    assert lengths(done) == lengths(undisturbed)
    assert (done.folder / SCORES).read_text() == (undisturbed.folder / SCORES).read_text()
    # And a third time nothing is done
    again = made_at(sweep(toy, **long))
    assert again == made_at(done)


@pytest.mark.nightly
def test_processes_share_a_halving(toy: Path) -> None:
    done = sweep(toy, jobs=2)
    assert lengths(done)[0.5] == {(42, 8), (43, 8)}
    assert lengths(done)[0.1] == {(42, 2), (43, 2)}
    # Each run began once in each of its rungs: 5 + 3 + 2 settings, two seeds
    assert sum(int(read_run_meta(run.folder)["epoch"]) for run in done) == 20


@pytest.mark.nightly
def test_a_setting_that_fails_goes_no_further_and_is_tried_again(toy: Path) -> None:
    # Given a task that fails with what would be the best
    code = toy.parent / "clouds.py"
    good = code.read_text()
    code.write_text(good.replace(
        "        mine = self.client",
        "        if self.rate == 0.5: raise ValueError('too fast')\n        mine = self.client",
    ))  # fmt: skip
    done = sweep(toy)
    # Then the others are chosen from
    assert {rate for rate, runs in lengths(done).items() if (42, 8) in runs} == {0.3, 0.4}
    assert len(done.failed) == 2
    # And once it is mended it takes its place
    code.write_text(good)
    again = sweep(toy, accept_changes=True)
    assert (42, 8) in lengths(again)[0.5]
    assert again.failed == {}


def test_a_task_without_validation_examples_ends_it_at_the_first_run(toy: Path) -> None:
    code = toy.parent / "clouds.py"
    code.write_text(code.read_text().replace(', "validation_accuracy": self.rate', ""))
    with pytest.raises(fl.UserError, match="has no results on validation examples"):
        sweep(toy)
    assert len(fl.Sweep("s").runs) == 1
    with pytest.raises(fl.UserError, match="has no results on validation examples"):
        sweep(toy, jobs=2)


def test_rungs_may_be_virtual_seconds(toy: Path) -> None:
    halving = fl.Halving(10, 2, by="seconds")
    # Without a latency, the fastest client would send thousands of updates.
    done = sweep(toy, halving=halving, versions=10_000, max_minutes=1.0, seeds=1, latency_s=0.5)
    by_rate = {row["parameters"]["rate"]: row for row in done.table_rows()}
    assert by_rate[0.1]["stopped_at"] == "15 s"
    assert by_rate[0.1]["time_s"] == pytest.approx(15, abs=3)
    assert by_rate[0.5]["time_s"] == pytest.approx(60, abs=3)


def test_a_setting_that_is_too_slow_for_the_first_rung_has_not_failed(toy: Path) -> None:
    halving = fl.Halving(10, 2, by="seconds")
    grid = {"devices.latency_s": [0.5, 20.0]}
    done = sweep(toy, grid, halving=halving, versions=10_000, max_minutes=0.5, seeds=1)
    assert done.failed == {}
    quick, slow = done.rows()
    assert (quick["status"], quick["stopped_at"]) == ("finished", None)
    assert (slow["status"], slow["stopped_at"], slow["versions"]) == ("finished", "15 s", 0)
    assert all(run.verify() for run in done)


@pytest.mark.parametrize(
    ("first", "factor", "full", "settings", "expected"),
    [
        (10, 3, 100, 9, [(12, 9), (34, 3), (100, 1)]),
        (1, 2, 8, 3, [(1, 3), (2, 2), (8, 1)]),
        (50, 2, 100, 5, [(50, 5), (100, 3)]),
    ],
)
def test_rungs_go_up_to_the_experiments_own_limit(
    first: int, factor: int, full: int, settings: int, expected: list[tuple[int, int]]
) -> None:
    assert fl.Halving(first, factor).rungs(full, settings) == expected


@pytest.mark.parametrize(
    ("more", "line"),
    [
        ({"halving": fl.Halving(5, 2)}, "second limit would be above experiment.versions"),
        ({"halving": fl.Halving(5, 2, by="seconds")}, "set experiment.max_minutes"),
        ({"grid": {"quorum": [2]}}, "this sweep has only one"),
        (
            {"grid": {"experiment.versions": [8, 9]}, "versions": 7},
            "needs the same experiment.versions for all settings",
        ),
        ({"grid": {"experiment.best_by": ["accuracy", "loss"]}}, "experiment.best_by differs"),
        ({"validation": 0}, "task.validation = 0 holds out no examples"),
        ({"every_updates": 0}, "compares evaluations"),
        (
            {"halving": fl.Halving(5, by="seconds"), "max_minutes": 5.0, "devices": None},
            "training takes no virtual time",
        ),
        ({"budget": 0}, "is not a duration"),
        ({"budget": "2 weeks"}, "90s, 30m or 2h"),
    ],
)
def test_what_no_halving_can_choose_from_is_refused_before_anything_runs(
    toy: Path, more: dict[str, Any], line: str
) -> None:
    with pytest.raises(fl.UserError, match=line):
        sweep(toy, **more)
    assert not Path("s").exists()


def test_one_folder_has_one_way_to_choose_and_the_same_seeds_for_all(toy: Path) -> None:
    sweep(toy, budget=1e-9)
    with pytest.raises(
        fl.UserError,
        match=r"halving \(first limit 2 versions, factor 2\), but this is a sweep without halving",
    ):
        sweep(toy, halving=None)
    with pytest.raises(fl.UserError, match="over the same seeds"):
        sweep(toy, {"task.parameters": [{"rate": 0.6}, {"rate": 0.7}]}, seeds=3)


@pytest.mark.parametrize("text", ["x", "10:1", "10:2.5", "10:", "0", "1.5", "s", "-3"])
def test_a_halving_that_is_none_is_refused(text: str) -> None:
    with pytest.raises(fl.UserError):
        halving_of(text)


def test_the_command_reads_versions_and_seconds() -> None:
    assert halving_of("10") == fl.Halving(10, 3)
    assert halving_of("10:2") == fl.Halving(10, 2)
    assert halving_of("2m:4") == fl.Halving(120.0, 4, by="seconds")
    assert (seconds_of("1.5h"), seconds_of("90s"), seconds_of(3)) == (5400, 90, 3)


def test_a_budget_leaves_the_rest_to_the_next_time(toy: Path) -> None:
    # Given a budget in which nothing can begin
    words = [*(sys.executable, "-m", "fluffle", "sweep", str(toy), "--grid", "quorum=2,3,4")]
    words += ["--halving", "4:2", "--out", "my c", "--json"]
    first = subprocess.run([*words, "--budget", "0.000001s"], capture_output=True, text=True)
    told = json.loads(first.stdout.splitlines()[-1])
    # Then it says what is left: three runs, and two that will be chosen
    assert (first.returncode, told["done"], told["left"]) == (0, 0, 5)
    assert "5 runs are left. To continue, repeat the command with --out 'my c'" in first.stderr
    # And without one, the same command does it
    second = subprocess.run(words, capture_output=True, text=True)
    told = json.loads(second.stdout.splitlines()[-1])
    assert (told["done"], told["left"]) == (3, 0)
    assert [row["stopped_at"] for row in told["table"]].count("4 versions") == 1
    assert (
        "the sweep continues with the 2 of 3 settings that are best on validation examples. The "
        "sweep stopped these settings: quorum"
    ) in second.stderr
