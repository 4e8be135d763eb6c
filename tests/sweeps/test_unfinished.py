"""Unfinished runs are named, and count in no mean and no ranking."""

import csv
import json
import shutil
import subprocess
import sys
from pathlib import Path
from statistics import fmean

import pytest

import fluffle as fl
from fluffle.report import tables
from fluffle.report.curves import band, by_updates
from fluffle.report.run_data import read_compared
from fluffle.report.series import series_of
from fluffle.sweeps.results import planned_folders
from fluffle.sweeps.validation_scores import score
from tests.cli import says
from tests.toy import write_toy

pytestmark = pytest.mark.slow

#: The accuracy rises with the version, and the higher rate is better. A file ends one run early.
RISING = """
import itertools, os, signal, time
from pathlib import Path

SIGNALS = itertools.count()

class Rising(Clouds):
    def train(self, weights, client, rng, state):
        if (self.rate, self.seed) == (0.5, 44) and weights["b"][0] > 0 and Path("end").exists():
            if name := Path("end").read_text():
                if next(SIGNALS) == 0:  # a second Ctrl-C would end the run without a record
                    os.kill(os.getpid(), getattr(signal, name))
                    time.sleep(0.2)
            else:
                raise ValueError("diverged")
        weights["b"] += 1
        return weights, 10, {}, {}

    def evaluate(self, weights):
        accuracy = min(float(weights["b"][0]), 8) / 8 * (0.3 + self.rate + self.seed / 1000)
        return {"accuracy": accuracy, "validation_accuracy": accuracy}
"""
CASES = {"low": {"task.parameters": {"rate": 0.4}}, "high": {"task.parameters": {"rate": 0.5}}}
KEYS = {"task": "clouds.py:Rising", "strategy": "fedavg", "mode": "cohort", "quorum": 6}
SWEEP = {"seeds": 3, "out": "s", "progress": False, **KEYS}


@pytest.fixture(autouse=True)
def toy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = write_toy(tmp_path / "mine")
    with (file.parent / "clouds.py").open("a") as code:
        code.write(RISING)
    return str(file)


def printed_means(*words):
    said = says("results", *words, "--over-seeds", "--format", "json", "--out", "table.json")
    return json.loads(Path("table.json").read_text()), said


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("how", "status"),
    [("SIGKILL", "interrupted"), ("SIGINT", "stopped"), ("", "failed"), ("longer", "waiting")],
)
def test_all_tables_and_figures_leave_out_an_unfinished_run(toy, how, status):
    if how == "longer":  # the run has finished, but the sweep has since raised its limit
        last = fl.sweep(toy, CASES, **SWEEP, versions=2).runs[-1].folder
        shutil.copytree(last, "short")
        fl.sweep(toy, CASES, **SWEEP)
        shutil.rmtree(last)
        shutil.move("short", last)
    else:
        Path("end").write_text(how)
        call = f"import fluffle; fluffle.sweep({toy!r}, {CASES}, **{SWEEP})"
        subprocess.run([sys.executable, "-c", call], capture_output=True, check=False)
    sweep = fl.Sweep("s")
    *finished, last = planned_folders([sweep.folder])
    assert sweep.unfinished == {last.name: status}
    each = [fl.load(folder).accuracy for folder in finished]
    expected = pytest.approx([fmean(each[::2]), fmean(each[1::2])])

    with pytest.warns(UserWarning, match=last.name):
        assert [row["accuracy"] for row in sweep.table_rows()] == expected
    sweep.write_tables()
    with Path("s/table.csv").open() as file:
        assert [float(row["accuracy"]) for row in csv.DictReader(file)] == expected
    rows, said = printed_means("s")
    assert [row["accuracy"] for row in rows] == expected
    assert f"1 of 6 runs has not finished and is left out: {last.name} ({status}" in said
    assert last.name in sweep.save_table("table.md").read_text()
    assert status in says("results", "s", "--format", "markdown")

    runs, note = read_compared([*finished, last])
    assert last.name in note
    ends = [band(one, by_updates(runs)[0], "accuracy").mean[-1] for one in series_of(runs)]
    assert ends == expected
    (test,) = tables.comparison(runs).rows
    assert (test[1].value.split()[0], test[3].value) == ("+10", "2")
    if how == "SIGKILL":
        says("report", "s")
        assert note in Path("s/report/report.html").read_text()
        # Without the sweep's plan, a report shows the run by itself
        Path("s/sweep.json").unlink()
        runs, _ = read_compared([last, *finished])
        alone, *others = series_of(runs)
        assert (alone.label, len(others)) == (f"{last.name} (interrupted)", 2)
        assert tables.comparison(runs).rows[0][3].value == "2"
        assert sorted(row["seeds"] for row in printed_means("s")[0]) == [2, 3]
        says("results", last, "--over-seeds", code=1)


def test_a_target_finishes_a_run_but_a_missed_deadline_does_not(toy):
    cases = {
        "target": {"target_accuracy": 0.3},
        "aborts": {"on_deadline": "abort", "deadline_s": 0.01},
    }
    sweep = fl.sweep(toy, cases, **SWEEP | {"seeds": 1})
    early, aborted = sweep.runs
    assert early.summary["versions"] < 8
    assert sweep.unfinished == {aborted.folder.name: "aborted"}
    assert score(aborted.folder) is None
    assert [row["case"] for row in printed_means("s")[0]] == ["target"]


def test_settings_that_a_halving_has_stopped_are_shown_but_not_ranked(toy):
    sweep = fl.sweep(toy, CASES, **SWEEP, halving=fl.Halving(2, factor=4))
    assert not sweep.unfinished
    assert [row["stopped_at"] for row in printed_means("s")[0]] == ["2 versions", None]
    runs, _ = read_compared(planned_folders([sweep.folder]))
    assert [one.label for one in series_of(runs)] == ["low (stopped at 2 versions)", "high"]
    assert tables.comparison(runs).rows[0][1].value == "not comparable"
