"""Sweeps: every combination with every seed, each run once, whatever ends the sweep meanwhile."""

import csv
import io
import json
import logging
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from filelock import FileLock
from typer.testing import CliRunner

import fluffle as fl
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.commands.app import app
from fluffle.commands.sweep import cases_of, grid_values
from fluffle.report.costs import cost_at_version, version_at_target
from fluffle.report.run_data import read_run
from fluffle.results.completion import PLAN
from fluffle.sweeps import results
from fluffle.sweeps.plan import load_plan
from fluffle.sweeps.run_statuses import has_ended, status_of
from fluffle.sweeps.sweep import Sweep
from tests.docs import extension
from tests.toy import TABLES, TASK, write_toy

GRID = {"quorum": [2, 3], "alpha": [0.5, 5.0]}
LATE_CTRL_C = """
import signal
from pathlib import Path

class Late(Clouds):
    def evaluate(self, weights):
        if list(Path().glob("s/*/events.jsonl")) and not Path("pressed").exists():
            Path("pressed").touch()
            signal.raise_signal(signal.SIGINT)
        return super().evaluate(weights)
"""


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return write_toy(tmp_path / "mine")


def sweep(toy: Path, grid: Any = GRID, **more: Any) -> fl.Sweep:
    return fl.sweep(toy, grid, **{"seeds": 2, "out": "s", "progress": False, **more})


def made_at(sweep: fl.Sweep) -> dict[str, int]:
    return {run.folder.name: (run.folder / "events.jsonl").stat().st_mtime_ns for run in sweep}


def test_every_combination_runs_with_every_seed(toy: Path) -> None:
    # When a grid is swept
    done = sweep(toy, target=0.5)
    # Then there is a run for each combination and seed, with its settings
    assert len(done.runs) == len(done) == 8
    settings = {
        (r.experiment.quorum, r.experiment.partition.alpha, r.experiment.experiment.seed)
        for r in done
    }
    assert settings == {(q, a, s) for q in (2, 3) for a in (0.5, 5.0) for s in (42, 43)}
    # And each has the bytes that it has by itself
    first = done.runs[0]
    alone = fl.run(toy, clock="virtual", quorum=2, alpha=0.5, progress=False)
    assert first.summary["weights_sha256"] == alone.summary["weights_sha256"]
    # And the tables are those of its runs
    rows = list(csv.DictReader(io.StringIO((done.folder / "table.csv").read_text())))
    assert [(row["quorum"], row["alpha"], row["seeds"]) for row in rows] == [
        *[("2", "0.5", "2"), ("2", "5.0", "2"), ("3", "0.5", "2"), ("3", "5.0", "2")]
    ]
    accuracies = [r["accuracy"] for r in done.rows() if (r["quorum"], r["alpha"]) == (2, 0.5)]
    assert float(rows[0]["accuracy"]) == pytest.approx(sum(accuracies) / 2)
    assert rows[0]["reached"] in ("0", "1", "2")


@pytest.mark.slow
def test_all_processes_of_a_sweep_have_its_data(toy: Path, tmp_path: Path) -> None:
    # Given data that lie elsewhere than the task
    task = toy.with_name("clouds.py")
    seen = "np.load(self.data_dir / 'rows.npy')"
    task.write_text(TASK.replace("return self.parts[0]", f"return Examples({seen}, {seen})"))
    (tmp_path / "data").mkdir()
    np.save(tmp_path / "data" / "rows.npy", np.zeros(30, np.int32))
    # When several processes, or this one, train on them
    for jobs in (1, 2):
        how = {"data": tmp_path / "data", "partition": {"kind": "iid", "alpha": None}}
        done = sweep(toy, {"quorum": [2, 3]}, jobs=jobs, out=str(jobs), **how)
        # Then each of the six clients has its share of them in each run
        assert not done.failed
        assert {count for run in done for count in run.updates["examples"]} == {5}


@pytest.mark.slow
def test_a_setting_that_is_called_as_a_result_is_told_from_it(toy: Path) -> None:
    # Given limits of versions of which none is reached, since the target is
    done = sweep(toy, {"versions": [2, 3]}, seeds=1, target_accuracy=0.001)
    # Then each has its row
    rows = done.table_rows()
    assert [row["experiment.versions"] for row in rows] == [2, 3]
    assert [row["seeds"] for row in rows] == [1, 1]
    assert [row["versions"] for row in done.rows()] == [r.summary["versions"] for r in done]


@pytest.mark.slow
def test_who_loads_a_sweep_as_a_run_is_told_what_gives_it(tmp_path: Path) -> None:
    (tmp_path / PLAN).write_text("{}")
    with pytest.raises(fl.UserError, match=r"fl\.Sweep\('.+'\) opens all of its runs"):
        fl.load(tmp_path)


@pytest.mark.slow
def test_what_is_done_is_not_done_again_and_a_larger_grid_adds_to_it(toy: Path) -> None:
    before = made_at(sweep(toy, {"quorum": [2]}))
    after = made_at(sweep(toy, {"quorum": [2, 3]}))
    assert len(after) == 4
    assert {name: after[name] for name in before} == before
    # And a smaller one takes nothing away
    assert len(sweep(toy, {"quorum": [2]})) == 4
    # But another experiment is refused, before anything runs
    with pytest.raises(fl.UserError, match=r"another experiment \(training.epochs differs\)"):
        sweep(toy, {"quorum": [2]}, epochs=2)
    with pytest.raises(fl.UserError, match="is not empty and does not contain a sweep"):
        sweep(toy, out=toy.parent)


def test_a_grid_that_gains_a_key_keeps_the_runs_that_had_its_value(toy: Path) -> None:
    first = {"quorum": [2]}
    before = made_at(sweep(toy, first, seeds=3, versions=2))
    had = fl.Sweep("s").runs[0].experiment.aggregation.strategy
    for grid in ({**first, "strategy": [had, "fedavgm"]}, first):
        done = sweep(toy, grid, seeds=2, versions=2)
        assert [row["seeds"] for row in done.table_rows()] == [3, 2]
        assert {name: at for name, at in made_at(done).items() if name in before} == before
    assert "over up to 3 seeds (42 to 44)" in done.save_table("table.tex").read_text()


@pytest.mark.parametrize("seed", ["int(Path('seed').read_text())", "seed"])
def test_a_table_names_runs_whose_own_code_has_read_other_data(
    toy: Path, seed: str, said: list[str]
) -> None:
    code = TASK.replace("default_rng(7)", f"default_rng({seed})").replace("def test(", "def _test(")
    (toy.parent / "clouds.py").write_text(f"from pathlib import Path\n{code}")
    Path("seed").write_text("1")
    sweep(toy, {"quorum": [2]}, versions=1)
    Path("seed").write_text("2")
    sweep(toy, {"quorum": [2]}, seeds=3, versions=1, accept_changes=True)
    told = [line for line in said if "got different examples from dataset()" in line]
    assert ["seed=44" in line for line in told] == ([] if seed == "seed" else [True])


@pytest.mark.slow
def test_a_grid_beside_the_first_has_to_be_of_the_same_experiment(toy: Path) -> None:
    # Given a sweep, and an experiment that was changed since
    before = made_at(sweep(toy, {"quorum": [2]}, seeds=1))
    # When other values are wanted, then they are refused as the same ones are
    with pytest.raises(fl.UserError, match=r"another experiment \(training.epochs differs\)"):
        sweep(toy, {"quorum": [3]}, seeds=1, epochs=2)
    with pytest.raises(fl.UserError, match=r"another experiment \(with quorum 2: .*never be reach"):
        sweep(toy, {"alpha": [5.0]}, seeds=1, clients=1, quorum=1)
    # And the sweep is as it was
    assert made_at(fl.Sweep("s")) == before
    # But what may change, as how long it runs, changes for all of them
    done = sweep(toy, {"quorum": [3]}, seeds=1, versions=9)
    assert [run.summary["versions"] for run in done] == [9, 9]
    # And another key may be tried beside the first
    assert len(sweep(toy, {"alpha": [5.0]}, seeds=1, versions=9)) == 3


@pytest.mark.slow
def test_a_grid_may_have_tables(toy: Path) -> None:
    # Given steps of [[update]], which have no key of their own, and tables
    halves = [{"kind": "cast", "dtype": "bfloat16"}]
    bits = [{"kind": "quantise", "bits": 4}]
    done = sweep(toy, {"update": [halves, bits], "training": [{"epochs": 2}]}, seeds=1)
    # Then each run has its own
    kinds = [[step.kind for step in run.experiment.update or ()] for run in done]
    assert kinds == [["cast"], ["quantise"]]
    assert {run.experiment.training.epochs for run in done} == {2}
    first, second = (row["bytes_up"] for row in done.rows())
    assert first != second


@pytest.mark.slow
def test_ctrl_c_ends_a_sweep_that_goes_on_with_the_same_call(toy: Path) -> None:
    # Given a sweep of which a run takes long
    long = {"versions": 40, "every_updates": 300}

    def interrupt() -> None:
        while not list(Path().glob("s/*/events.jsonl")):
            time.sleep(0.01)
        signal.raise_signal(signal.SIGINT)

    threading.Thread(target=interrupt, daemon=True).start()
    with pytest.raises(fl.SweepStopped, match="out='s'") as stopped:
        sweep(toy, {"quorum": [2, 3]}, **long)
    done = len(stopped.value.sweep.runs)
    assert done < 4
    assert len(sweep(toy, {"quorum": [2, 3]}, **long).runs) == 4


@pytest.mark.slow
def test_ctrl_c_just_before_the_end_of_a_run_ends_the_sweep(toy: Path) -> None:
    # The main thread handles the signal when it wakes up, and the short run is over by then.
    (toy.parent / "late.py").write_text(TASK + LATE_CTRL_C)
    with pytest.raises(fl.SweepStopped) as stopped:
        sweep(toy, {"quorum": [2, 3]}, task="late.py:Late", versions=1)
    assert len(stopped.value.sweep.runs) <= 1


@pytest.mark.nightly
def test_a_sweep_that_was_killed_goes_on_with_several_processes(toy: Path) -> None:
    # Given a sweep that is killed while it runs
    command = [sys.executable, "-m", "fluffle", "sweep", str(toy), "--grid", "quorum=2,3",
               "--seeds", "4", "--out", "s", "--set", "experiment.versions=60"]  # fmt: skip
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    while not (Path("s") / PLAN).exists() or not any(
        status_of(Path("s") / cell.folder) == "finished" for cell in load_plan(Path("s")).cells
    ):
        time.sleep(0.05)
    process.kill()
    process.wait()
    before = made_at(fl.Sweep("s"))
    assert 0 < len(before) < 8
    # When the same command is given again, with two processes
    done = subprocess.run([*command, "--jobs", "2", "--json"], capture_output=True, text=True)
    # Then all runs are there, and those that were there are the same
    assert done.returncode == 0, done.stderr
    (line,) = done.stdout.splitlines()  # what is for people is on stderr
    told = json.loads(line)
    assert (told["runs"], told["done"], told["failed"]) == (8, 8, {})
    after = made_at(fl.Sweep("s"))
    assert {name: after[name] for name in before} == before
    # And no run was started twice, except the one that was killed
    assert sum(int(read_run_meta(run.folder)["epoch"]) for run in fl.Sweep("s")) <= 9


@pytest.mark.slow
def test_who_looks_at_a_run_that_begins_anew_sees_that_it_has_not_ended(toy: Path) -> None:
    # Given a run whose ledger is here and gone, as where another process has it go further
    done = sweep(toy, {"quorum": [3]}, seeds=1)
    (cell,) = done.plan.cells
    ledger = done.folder / cell.folder / "ledger.sqlite"
    over = threading.Event()

    def come_and_go() -> None:
        while not over.is_set():
            ledger.rename(ledger.with_name("away"))
            ledger.with_name("away").rename(ledger)

    thread = threading.Thread(target=come_and_go)
    thread.start()
    try:
        # When somebody looks again and again, then it has ended or not, and nothing is wrong
        seen = [has_ended(done.folder, cell) for _ in range(1000)]
        while len({*seen}) < 2:
            seen.append(has_ended(done.folder, cell))
    finally:
        over.set()
        thread.join()
    assert has_ended(done.folder, cell)


@pytest.mark.slow
def test_who_shares_a_sweep_leaves_the_others_their_runs_and_speaks_of_no_budget(
    toy: Path,
) -> None:
    # Given a sweep of two runs, one of which another process is at
    sweep(toy, {"quorum": [2, 3]}, seeds=1, budget=1e-9)
    held = Path("s") / ".locks" / f"{load_plan(Path('s')).cells[0].folder}.lock"
    # When the command does what is left to do
    words = ["sweep", str(toy), "--grid", "quorum=2,3", "--out", "s"]
    with FileLock(held):
        result = CliRunner().invoke(app, words, catch_exceptions=False)
    # Then nothing is said of a budget that nobody gave
    assert "budget" not in result.output
    assert len(Sweep(Path("s")).runs) == 1


@pytest.mark.slow
def test_processes_that_cannot_start_end_the_sweep(
    toy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", shutil.which("false"))
    with pytest.raises(fl.UserError, match="the worker processes end while they start"):
        sweep(toy, jobs=2)


@pytest.mark.slow
def test_a_run_that_fails_says_why_and_the_others_go_on(toy: Path) -> None:
    # Given a task that fails with one of the settings
    task = toy.parent / "clouds.py"
    good = task.read_text()
    wrong = "        if self.rate > 1: raise ValueError('too fast')\n        mine = self.client"
    task.write_text(good.replace("        mine = self.client", wrong))
    grid = {"task.parameters": [{"rate": 0.5}, {"rate": 2.0}]}
    done = sweep(toy, grid, seeds=1)
    # Then that one says so, and the other is done
    assert len(done.runs) == 1
    ((_, why),) = done.failed.items()
    assert "too fast" in why
    # And once it is mended, the same call does what is missing
    task.write_text(good)
    again = sweep(toy, grid, seeds=1, accept_changes=True)
    assert (len(again.runs), again.failed) == (2, {})
    assert done.runs[0].id == again.runs[0].id


@pytest.mark.slow
def test_all_runs_of_a_sweep_have_the_same_strategy(toy: Path) -> None:
    # Given a strategy of one's own that fails with all settings
    own = toy.with_name("plain.py")
    good = extension("plain.py")
    own.write_text(good.replace("self.rate *", "self.rat *"))
    how = {"strategy": "plain.py:Plain", "seeds": 1}
    assert len(sweep(toy, {"quorum": [2, 3]}, **how).failed) == 2
    # When it is mended, then the same call does them
    own.write_text(good)
    before = made_at(sweep(toy, {"quorum": [2, 3]}, **how))
    assert len(before) == 2
    # But when it is changed later, then no run of the other strategy comes into the table
    own.write_text(good.replace("self.rate *", "0.5 *"))
    for quorum in (3, 4):
        with pytest.raises(
            fl.UserError, match=r"plain.py was changed after the run in s/.* had started"
        ):
            sweep(toy, {"quorum": [quorum]}, **how)
    assert made_at(fl.Sweep("s")) == before


@pytest.mark.slow
def test_settings_that_differ_beyond_what_a_folders_name_has_room_for_are_two_runs(
    toy: Path,
) -> None:
    # Given combinations of which only the last key of many differs
    same = {
        **{"aggregation.deadline_s": 1000.0, "participation.assignment_deadline_s": 1000.0},
        **{"experiment.max_minutes": 100.0, "evaluation.every_updates": 3},
        **{"partition.examples_per_client": 100, "training.learning_rate": 0.125},
    }
    # When they are swept
    done = sweep(toy, [{**same, "quorum": quorum} for quorum in (2, 3)], seeds=1)
    # Then each is a run
    assert [run.experiment.quorum for run in done] == [2, 3]


@pytest.mark.slow
def test_what_cannot_be_is_refused_before_anything_runs(toy: Path) -> None:
    for grid, said in (
        ({"quorum": [2, 99]}, "can never be reached"),
        ({"quorom": [2]}, "did you mean aggregation.quorum"),
        ({"quorum": iter([2, 99])}, "can never be reached"),
        ({"quorum": 2}, "give a list of values"),
        ({"quorum": []}, "the list of values is empty"),
        ([{"quorum": 2}, {"quorum": 2}], "the same settings twice"),
        ({"seed": [1, 2]}, "The grid must not contain experiment.seed"),
        ({"quorum": [2], "aggregation.quorum": [3]}, "The grid contains aggregation.quorum twice"),
    ):
        with pytest.raises(fl.UserError, match=said):
            sweep(toy, grid)
    with pytest.raises(fl.UserError, match="A sweep can have at most 100,000"):
        sweep(toy, seeds=10**30)
    with pytest.raises(fl.UserError, match="target 90: an accuracy must be above 0 and at most 1"):
        sweep(toy, target=90)
    with pytest.raises(fl.UserError, match="cannot create the run folder"):
        sweep(toy, out=toy)  # a file
    assert not Path("s").exists()

    class Mine(fl.ArrayTask):
        """Of this process."""

    with pytest.raises(fl.UserError, match="the sweep's other processes cannot load it"):
        fl.sweep({**TABLES, "task": Mine}, {"quorum": [1, 2]}, jobs=2, clients=6)


CASES = {"Plain": {"strategy": "fedavg"}, "K = 2": {"aggregation": {"quorum": 2}}}


@pytest.mark.slow
def test_settings_with_names_have_them_in_tables_figures_and_folders(toy: Path) -> None:
    # Given settings that have not the same keys
    done = sweep(toy, CASES, seeds=2)
    assert [run.folder.name for run in done] == [
        *("Plain,seed=42", "K-2,seed=42", "Plain,seed=43", "K-2,seed=43")
    ]
    assert [(row["case"], row.get("quorum")) for row in done.table_rows()] == [
        *[("Plain", None), ("K = 2", 2)]
    ]
    figure = done.plot()
    assert [text.get_text() for text in figure.legends[0].get_texts()] == [*("Plain", "K = 2")]
    assert "\nK = 2 & " in done.save_table("table.tex").read_text()
    over = CliRunner().invoke(app, ["results", "s", "--over-seeds", "--columns", "loss"])
    assert over.output.startswith("case,loss,loss_std\nPlain,")
    # When a name changes, then no run is repeated
    before = made_at(done)
    renamed = sweep(toy, {"FedAvg": CASES["Plain"]}, seeds=2)
    assert made_at(renamed) == before
    assert [row["case"] for row in renamed.table_rows()] == ["FedAvg", "K = 2"]
    # But a name cannot get other settings
    with pytest.raises(fl.UserError, match=r"another experiment \(aggregation.quorum differs\)"):
        sweep(toy, {"K = 2": {"quorum": 3}}, seeds=2)


@pytest.mark.slow
def test_separate_runs_get_names_in_their_order(toy: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from fluffle.report import figures

    # Each figure takes long to draw.
    two = [picture for picture in figures.PICTURES if picture.name in ("timeline", "staleness")]
    monkeypatch.setattr("fluffle.report.page.PICTURES", two)
    sweep(toy, {"quorum": [2, 3]}, seeds=1)
    named = ["--name", "Few", "--name", "More"]
    table = CliRunner().invoke(app, ["results", "s", "--columns", "loss", *named])
    assert [line.split(",")[0] for line in table.output.splitlines()] == ["case", "Few", "More"]
    page = CliRunner().invoke(app, ["report", "s", *named], catch_exceptions=False)
    assert "Few, More: Fluffle report" in Path(page.output.strip()).read_text()
    for command in ("results", "report"):
        wrong = CliRunner().invoke(app, [command, "s", "--name", "Few"])
        assert "--name: give 2 different names, one for each setting in this order: " in str(
            wrong.exception
        )


@pytest.mark.slow
def test_a_script_hears_how_far_its_sweep_is(
    toy: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("fluffle.sweeps.display._LINE_EVERY_S", 0.0)
    said = r"1 of 2 runs, about \d+ s left\n"
    # Given a program with logging of its own, then the lines are there
    with caplog.at_level("INFO"):
        sweep(toy, {"quorum": [2, 3]}, seeds=1, progress=True)
    assert re.search(said, caplog.text)
    assert not re.search(said, capsys.readouterr().out)
    # And otherwise where print() writes
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    sweep(toy, {"quorum": [2, 3]}, seeds=1, progress=True, out="other")
    assert re.search(said, capsys.readouterr().out)


@pytest.mark.slow
def test_a_dict_of_dicts_may_still_be_a_grid(toy: Path) -> None:
    # As earlier releases took the keys of any container for its values
    done = sweep(toy, {"quorum": {2: "few", 3: "more"}}, seeds=1)
    assert [run.experiment.quorum for run in done] == [2, 3]
    assert "case" not in done.table_rows()[0]


@pytest.mark.slow
def test_the_command_names_settings_in_its_line_or_in_a_file(toy: Path, tmp_path: Path) -> None:
    line = """K = 2, wide: quorum=2 task.parameters={"spread": 2.0} deadline_s=60.5"""
    with pytest.raises(fl.UserError, match="write 'NAME: KEY=VALUE KEY=VALUE'"):
        cases_of([line])  # JSON is not TOML
    line = line.replace('"spread": 2.0', "spread = 2.0, rate = 1.0")
    assert cases_of([line]) == {
        "K = 2, wide": {"quorum": 2, "task.parameters": {"spread": 2.0, "rate": 1.0},
                        "deadline_s": 60.5},
    }  # fmt: skip
    (tmp_path / "cases.toml").write_text('[Plain]\nstrategy = "fedavg"\n["K = 2"]\nquorum = 2\n')
    words = ["sweep", str(toy), "--out", "s", "--case", "cases.toml", "--case", "Fast: quorum=1"]
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert [cell.name for cell in load_plan(Path("s")).cells] == ["Plain", "K = 2", "Fast"]
    assert "K = 2" in result.stdout
    result = CliRunner().invoke(app, [*words, "--grid", "quorum=1,2", "--random", "1"])
    assert "--case already lists all settings" in str(result.exception)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("quorum=1,3,10", ("quorum", [1, 3, 10])),
        ("strategy=fedavg,fedbuff", ("strategy", ["fedavg", "fedbuff"])),
        ("aggregation.deadline_s=0.5, 2", ("aggregation.deadline_s", [0.5, 2])),
        ("pause_s=[0,1],[0,2]", ("pause_s", [[0, 1], [0, 2]])),
        ("by_client=true,false", ("by_client", [True, False])),
    ],
)
def test_values_of_a_grid_are_those_of_toml_or_words(text: str, expected: object) -> None:
    assert grid_values(text) == expected


# ---- results


ROWS: list[dict[str, Any]] = [
    {"run": "a", "quorum": 1, "seed": 1, "status": "finished", "accuracy": 0.5, "time_s": 10.0},
    {"run": "b", "quorum": 1, "seed": 2, "status": "finished", "accuracy": 0.7, "time_s": 20.0},
    {"run": "c", "quorum": 3, "seed": 1, "status": "finished", "accuracy": None, "time_s": 5.0},
]


@pytest.mark.slow
def test_results_over_seeds_are_means_and_sample_deviations() -> None:
    first, second = results.over_seeds(ROWS, results.settings_in(ROWS))
    assert first == {
        **{"quorum": 1, "seeds": 2, "accuracy": pytest.approx(0.6), "time_s": 15.0},
        **{"accuracy_std": pytest.approx(0.02**0.5), "time_s_std": pytest.approx(50**0.5)},
    }
    assert (second["accuracy"], second["time_s"], second["time_s_std"]) == (None, 5.0, None)


@pytest.mark.slow
def test_settings_that_only_some_runs_have_are_no_seeds_of_each_other() -> None:
    # Given a grid that lists its settings, which have not all of them the same keys
    rows = [
        {"run": "a", "strategy": "fedavg", "seed": 1, "accuracy": 0.5},
        {"run": "b", "strategy": "fedbuff", "quorum": 3, "seed": 1, "accuracy": 0.6},
        {"run": "c", "strategy": "fedbuff", "quorum": 9, "seed": 1, "accuracy": 0.8},
    ]
    # Then no mean is taken over two of them
    found = results.over_seeds(rows, results.settings_in(rows))
    assert [(row["quorum"], row["seeds"], row["accuracy"]) for row in found] == [
        *[(None, 1, 0.5), (3, 1, 0.6), (9, 1, 0.8)]
    ]


#: Rows over three seeds, of which the last reached the target with one seed only.
PAPER: list[dict[str, Any]] = [
    {"case": "A & B", "seeds": 3, "accuracy": 0.8382, "accuracy_std": 0.0412, "reached": 3,
     "target_time_s": 1500.0, "target_time_s_std": 350.0, "bytes_up": 12_345_678.0},
    {"case": "C", "seeds": 3, "accuracy": 0.9123, "accuracy_std": 0.0035, "reached": 3,
     "target_time_s": 1200.0, "target_time_s_std": 200.0, "bytes_up": 2_000_000.0},
    {"case": "D", "seeds": 3, "accuracy": 0.9124, "accuracy_std": 0.0120, "reached": 1,
     "target_time_s": 300.0, "target_time_s_std": None, "bytes_up": 1_000_000.0},
]  # fmt: skip


@pytest.mark.slow
def test_a_table_for_a_paper_has_units_rounds_by_the_spread_and_marks_the_best() -> None:
    text = results.write_rows(PAPER, "latex", None, target=0.9, caption="50 % of it")
    assert text is not None
    assert text.splitlines() == [
        *(r"\begin{table}", r"\centering", r"\small", r"\setlength{\tabcolsep}{3pt}"),
        *(r"\caption{50 \% of it}", r"\label{tab:results}", r"\medskip"),
        *(r"\begin{tabular}{@{}lrrr@{}}", r"\toprule"),
        *(r" & Test accuracy & Time & Reached \\", r" & (\%) & to 90 \% (min) &  \\"),
        r"\midrule",
        r"A \& B & $83.8 \pm 4.1$ & $25.0 \pm 5.8$ & 3 of 3 \\",
        # Both are equally good as printed. The last reached the target with one seed alone
        r"C & $\mathbf{91.2 \pm 0.3}$ & $\mathbf{20.0 \pm 3.3}$ & 3 of 3 \\",
        r"D & $\mathbf{91.2 \pm 1.2}$ & $5.0$ & 1 of 3 \\",
        *(r"\bottomrule", r"\end{tabular}", r"\end{table}"),
    ]
    # A larger spread means fewer digits
    unlike = [PAPER[0] | {"target_time_s_std": 900.0}, *PAPER[1:]]
    text = results.write_rows(unlike, "markdown", None, target=0.9)
    assert "| A & B | 83.8 ± 4.1 | 25 ± 15 | 3 of 3 |" in str(text)
    assert "**20.0 ± 3.3**" in str(text)
    never = [row | {"reached": 0, "target_time_s": None} for row in PAPER]
    text = results.write_rows(never, "markdown", None, target=0.9)
    assert "| Time to 90 % (s) | Reached |" in str(text)
    assert "| C | **91.2 ± 0.3** | – | 0 of 3 |" in str(text)
    text = results.write_rows(PAPER, "markdown", None, wanted=["accuracy", "bytes_up"])
    assert "| C | **91.2 ± 0.3** | 2.0 |" in str(text)
    # A program gets all digits, of the same columns
    text = results.write_rows(PAPER, "csv", None, wanted=["bytes_up", "accuracy"])
    assert str(text).splitlines()[:2] == [
        "case,bytes_up,accuracy,accuracy_std",
        "A & B,12345678.0,0.8382,0.0412",
    ]
    with pytest.raises(fl.UserError, match=r"no column accuarcy. These results have case, seeds"):
        results.write_rows(PAPER, "csv", None, wanted=["accuarcy"])


@pytest.mark.slow
def test_results_are_written_for_programs_and_for_papers(tmp_path: Path) -> None:
    parquet = pytest.importorskip("pyarrow.parquet")
    read = list(csv.DictReader(io.StringIO(str(results.write_rows(ROWS, "csv", None)))))
    assert [row["accuracy"] for row in read] == ["0.5", "0.7", ""]
    assert json.loads(str(results.write_rows(ROWS, "json", None))) == ROWS
    results.write_rows(ROWS, "parquet", tmp_path / "r.parquet")
    assert parquet.read_table(tmp_path / "r.parquet").to_pylist() == ROWS
    table = results.write_rows(results.over_seeds(ROWS, ["quorum"]), "latex", None)
    assert r"$1$ & $\mathbf{60 \pm 14}$ & $15.0 \pm 7.1$ \\" in str(table)
    assert r"$3$ & -- & $5.0$ \\" in str(table)


@pytest.mark.slow
def test_the_command_gives_results_of_runs_and_of_sweeps(toy: Path) -> None:
    sweep(toy, {"quorum": [2, 3]}, seeds=2)
    done = CliRunner().invoke(app, ["results", "s", "--format", "json", "--target", "0.5"])
    rows = json.loads(done.output)
    assert [(row["quorum"], row["seed"]) for row in rows] == [(2, 42), (3, 42), (2, 43), (3, 43)]
    assert {"accuracy", "time_s", "target_updates", "reached", "bytes_up"} <= rows[0].keys()
    one = CliRunner().invoke(
        app, ["results", str(Path("s") / load_plan(Path("s")).cells[0].folder)]
    )
    assert one.output.splitlines()[0].startswith("run,seed,status,")
    over = CliRunner().invoke(app, ["results", "s", "--over-seeds", "--format", "latex"])
    assert over.output.count(r"\\") == 4  # two of the head, two settings
    wrong = CliRunner().invoke(app, ["results", "s", "--format", "parquet"])
    assert "needs a file" in str(wrong.exception)
    Path("runs").mkdir()  # of a sweep's folder without its plan there are only the runs in it
    for cell in load_plan(Path("s")).cells:
        (Path("s") / cell.folder).rename(Path("runs") / cell.folder)
    all_of_them = CliRunner().invoke(app, ["results", "runs"])
    assert len(all_of_them.output.splitlines()) == 1 + 4


@pytest.mark.slow
def test_a_caption_says_what_ended_the_runs_and_a_missing_seed_is_named(toy: Path) -> None:
    # Given methods that are compared over the same time, not over the same number of versions
    cases = {"A": {"quorum": 2}, "B": {"quorum": 3}}
    done = sweep(toy, cases, versions=10_000, max_minutes=0.15)
    words = ["results", "s", "--over-seeds", "--format", "markdown", "--caption", "--target"]
    # When their table is made
    whole = CliRunner().invoke(app, [*words, "0.01"])
    # Then its caption has the time, and no number of versions that no run has reached
    assert "0.15 min of virtual time" in whole.stdout
    assert "versions" not in whole.stdout
    assert "first evaluation that shows it." in whole.stdout  # all runs reached it
    assert not whole.stderr
    never = CliRunner().invoke(app, [*words, "1"])
    assert (
        "shows it. The costs of the target accuracy are means over the runs that reached it."
        in never.stdout
    )
    # When one run is missing
    shutil.rmtree(done.runs[-1].folder)
    part = CliRunner().invoke(app, [*words, "0.01"])
    # Then a warning names the setting that has fewer seeds
    assert "different numbers of seeds (A: 2; B: 1)" in part.stderr
    # And one run alone is no range of seeds
    alone = CliRunner().invoke(
        app, ["results", str(done.runs[0].folder), "--format", "latex", "--caption"]
    )
    assert "Results of seed 42 for" in alone.stdout


def test_a_caption_names_slow_and_hostile_clients(toy: Path) -> None:
    devices = {"client_delays_s": [[5, 0], [30, 1]], "byzantine": 0.2}
    toy.write_text(toy.read_text().partition("[devices]")[0])
    sweep(toy, {"A": {"quorum": 2}}, devices=devices)
    said = CliRunner().invoke(app, ["results", "s", "--format", "markdown", "--caption"]).stdout
    assert "delays of about 5 to 30 s" in said
    assert "20 % of the clients hostile" in said


RANGES = {"quorum": fl.Range(1, 6), "alpha": fl.Range(0.01, 100.0, log=True), "epochs": [1, 2]}


def settings_of(done: fl.Sweep) -> list[dict[str, Any]]:
    return [cell.settings for cell in done.plan.cells if cell.seed == 42]


@pytest.mark.slow
def test_a_random_search_draws_settings_and_a_larger_one_adds_to_it(toy: Path) -> None:
    # Given a search that has ended
    first = sweep(toy, RANGES, random=3)
    assert len(first.runs) == 6
    drawn, made = settings_of(first), made_at(first)
    # When more are wanted
    more = sweep(toy, RANGES, random=5)
    # Then those that were made are as they were, and two came
    assert settings_of(more)[:3] == drawn
    assert len(more.runs) == 10
    assert {name: made_at(more)[name] for name in made} == made
    # And all lie within their ranges, whole where these are
    for one in settings_of(more):
        assert isinstance(one["aggregation.quorum"], int)
        assert 1 <= one["aggregation.quorum"] <= 6
        assert 0.01 <= one["partition.alpha"] <= 100
        assert one["training.epochs"] in (1, 2)


@pytest.mark.slow
def test_a_range_by_logarithms_has_as_many_below_its_middle_as_above() -> None:
    rng = np.random.default_rng(0)
    drawn = np.array([fl.Range(0.01, 100.0, log=True).draw(rng) for _ in range(2000)])
    assert abs((drawn < 1).mean() - 0.5) < 0.04
    whole = [fl.Range(1, 4).draw(rng) for _ in range(2000)]
    shares = np.bincount(whole, minlength=5)[1:] / 2000
    assert np.abs(shares - 0.25).max() < 0.04


@pytest.mark.slow
@pytest.mark.parametrize(
    ("grid", "random", "line"),
    [
        ({"quorum": fl.Range(1, 6)}, None, "say how many random settings to try"),
        ({"quorum": fl.Range(1, 3)}, 9, "only about 3 different settings, fewer than random=9"),
        ([{"quorum": 3}], 2, "needs a dict"),
        ({}, 2, "Give a range or a list for each key"),
        ({"quorum": fl.Range(11, 12)}, 2, "quorum"),
        ({"quorums": fl.Range(1, 2)}, 2, "did you mean aggregation.quorum"),
    ],
)
def test_a_random_search_that_cannot_be_is_refused_before_anything_runs(
    toy: Path, grid: Any, random: int | None, line: str
) -> None:
    with pytest.raises(fl.UserError, match=line):
        sweep(toy, grid, random=random)
    assert not Path("s").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "line"),
    [
        ("quorum", "write KEY=LOW..HIGH"),
        ("quorum=1..x", "write KEY=LOW..HIGH"),
        ("quorum=6..1", "from a smaller to a larger number"),
        ("alpha=0..1:log", "must begin above 0"),
    ],
)
def test_a_range_that_is_none_is_refused(toy: Path, option: str, line: str) -> None:
    words = ["sweep", str(toy), "--random", "2", "--range", option, "--out", "s"]
    result = CliRunner().invoke(app, words)
    assert line in str(result.exception)
    assert not Path("s").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        "--grid quorum=1,2 --grid quorum=3",
        "--grid quorum=1,2 --grid aggregation.quorum=3",
        "--random 3 --range quorum=1..3 --grid quorum=2",
        "--random 3 --range quorum=1..3 --range aggregation.quorum=4..5",
    ],
)
def test_a_key_that_a_grid_has_twice_is_refused(toy: Path, words: str) -> None:
    result = CliRunner().invoke(app, ["sweep", str(toy), "--out", "s", *words.split()])
    assert "The grid contains aggregation.quorum twice" in str(result.exception)
    assert not Path("s").exists()


@pytest.mark.slow
def test_the_command_draws_what_python_draws(toy: Path) -> None:
    words = ["sweep", str(toy), "--random", "2", "--out", "c", "--json"]
    words += ["--range", "quorum=1..6", "--range", "alpha=0.01..100.0:log", "--grid", "epochs=1,2"]
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert json.loads(result.stdout.splitlines()[-1])["done"] == 2
    drawn = [cell.settings for cell in load_plan(Path("c")).cells]
    orders = {"quorum": fl.Range(1, 6), "alpha": fl.Range(0.01, 100.0, log=True), "epochs": [1, 2]}
    in_the_order_of_the_command = {"epochs": orders.pop("epochs"), **orders}
    assert drawn == settings_of(sweep(toy, in_the_order_of_the_command, random=2, seeds=1))


@pytest.mark.slow
def test_a_target_is_reached_on_validation_examples_where_there_are_any(toy: Path) -> None:
    # Given a task that is splendid on the test examples, and good for nothing on others
    code = toy.parent / "clouds.py"
    measured = '"accuracy": float((chances.argmax(axis=1) == y).mean())'
    assert measured in code.read_text()
    code.write_text(
        code.read_text().replace(measured, '"accuracy": 0.99, "validation_accuracy": 0.1')
    )
    # When a sweep has a target
    (row,) = sweep(toy, {"quorum": [2]}, seeds=1).rows(target=0.5)
    # Then it goes by what the run itself decides by, and reports the other
    assert (row["reached"], row["accuracy"]) == (False, 0.99)


@pytest.mark.slow
def test_bytes_to_a_target_are_all_that_travelled_as_in_the_report(toy: Path) -> None:
    # Given devices that lose updates on their way
    done = sweep(toy, {"quorum": [3]}, seeds=1, dropout=0.5, dropout_at="upload")
    run = read_run(done.runs[0].folder, "it")
    best = float(run.evaluations.decisive.max())
    # When a target is asked for
    (row,) = done.rows(target=best)
    # Then what was lost until then counts, too
    version = version_at_target(run, best)
    assert version
    assert row["target_bytes"] == cost_at_version(run, version).bytes


@pytest.mark.slow
def test_the_line_for_the_report_asks_for_the_same_target(toy: Path) -> None:
    words = ["sweep", str(toy), "--grid", "quorum=2", "--target", "0.5", "--out", "my sweep"]
    done = CliRunner().invoke(app, words, catch_exceptions=False)
    assert done.stdout.splitlines()[-1].endswith("fluffle report 'my sweep' --target 0.5")


@pytest.mark.slow
def test_runs_that_stored_the_default_of_max_cache_mb_keep_it(toy: Path) -> None:
    small = {"strategy": "balanced", "max_cache_mb": 5.0}
    usual = {"strategy": "balanced"}
    sweep(toy, {"small": small, "usual": usual}, seeds=1)
    # Given the plan as 0.4.0 has stored it
    plan = json.loads(Path("s", PLAN).read_text())
    for run in plan["runs"]:
        table = run["experiment"]["aggregation"]
        table["max_cache_mb"] = table["max_cache_mb"] or 1000.0
        del table["formula"]
    Path("s", PLAN).write_text(json.dumps(plan))
    # When the sweep is started again, then each run has the limit with which it began
    sweep(toy, {"small": small, "usual": usual}, seeds=1)
    cells = load_plan(Path("s")).cells
    assert [cell.resolved.experiment.aggregation.max_cache_mb for cell in cells] == [5, 1000]
