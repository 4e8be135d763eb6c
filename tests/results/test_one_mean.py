"""Which runs become one mean, and how it is shown."""

import linecache

import pytest

import fluffle as fl
from fluffle.monitor.terminal_display import progress_rows
from fluffle.report.curves import band, by_time
from fluffle.report.run_data import read_runs
from fluffle.report.series import series_of
from fluffle.schemas.settings import ExperimentTable
from fluffle.sweeps.results import over_seeds, rows_of, settings_in, write_rows
from tests.runs import METRICS, write_run
from tests.toy import write_toy

CELL = """
import argparse
import fluffle as fl

RATE = 1.0
CONFIG = {"power": 1, "out": f"runs/{seed}"}
args = argparse.Namespace(least=0, out=f"runs/{seed}")

def weight_of(update):
    return update.examples ** CONFIG["power"] + args.least + 0 * seed

class Base(fl.Strategy):
    def init(self, weights):
        return fl.with_model(weights)

class Mine(Base):
    sends = "changes"
    share = 1.0

    def accept(self, state, update, staleness):
        return fl.add_to_buffer(state, self.share * weight_of(update), update.tensors)

    def step(self, state):
        return fl.next_version(state, lambda k, w, total: w + RATE * fl.mean_of(state, w, total))
"""


def defined(text, seed, monkeypatch):
    """Runs a cell as IPython does."""
    name = f"<cell {seed}>"
    monkeypatch.setitem(linecache.cache, name, (len(text), None, text.splitlines(True), name))
    names = {"__name__": "__main__", "seed": seed}
    exec(compile(text, name, "exec"), names)
    return names["Mine"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "means"),
    [
        ("0 * seed", "0 * seed  # a comment", 1),
        ("RATE = 1.0", "RATE = 0.5", 2),
        ("least=0", "least=5", 2),
        ("share = 1.0", "share = 0.5", 2),
        ('"power": 1', '"power": 2', 2),
        ("update.examples **", "update.examples *", 2),
        ("with_model(weights)", "with_model(dict(weights))", 2),
    ],
)
def test_runs_of_a_changed_notebook_are_kept_apart(old, new, means, tmp_path, monkeypatch):
    toy = write_toy(tmp_path / "mine")
    for seed, text in enumerate([CELL, CELL.replace(old, new)]):
        how = {"out": tmp_path / str(seed), "clock": "virtual", "progress": False}
        fl.run(toy, strategy=defined(text, seed, monkeypatch), seed=seed, versions=1, **how)
    rows = rows_of([tmp_path])
    assert len(over_seeds(rows, settings_in(rows))) == means


def test_a_finished_run_is_refused_for_a_strategy_with_another_constant(tmp_path, monkeypatch):
    toy = write_toy(tmp_path / "mine")
    how = {"out": tmp_path / "run", "clock": "virtual", "progress": False, "versions": 1}
    fl.run(toy, strategy=defined(CELL, 0, monkeypatch), **how)
    changed = defined(CELL.replace("RATE = 1.0", "RATE = 0.5"), 0, monkeypatch)
    with pytest.raises(fl.UserError, match="RATE differs"):
        fl.run(toy, strategy=changed, **how)


def test_two_classes_of_one_name_are_refused(tmp_path, monkeypatch):
    cases = {f"K {n}": {"strategy": defined(CELL, n, monkeypatch), "quorum": n} for n in (1, 2)}
    with pytest.raises(fl.UserError, match="two classes with the name Mine"):
        fl.sweep("synthetic", cases, out=tmp_path)


def test_a_curve_ends_at_the_mean_of_runs_of_different_length(tmp_path):
    short = write_run(tmp_path / "a", metrics={0: METRICS[0], 1: METRICS[1]})
    runs = read_runs([short, write_run(tmp_path / "b", experiment={"seed": 1})])
    (series,) = series_of(runs)
    assert band(series, by_time(runs)[0], "accuracy").mean[-1] == (0.5 + 0.75) / 2


def test_a_constant_has_neither_a_spread_nor_the_digits_of_one():
    rows = [
        {"case": "a", "seeds": 3, "bytes_up": 1_966_560, "bytes_up_std": 0.0},
        {"case": "b", "seeds": 3, "bytes_up": 15_000, "bytes_up_std": 12.0},
    ]
    lines = write_rows(rows, "markdown", None, wanted=["bytes_up"]).splitlines()
    assert lines[2:] == ["| a | 1.967 |", "| b | 0.015000 ± 0.000012 |"]


def test_progress_is_by_the_limit_that_will_end_the_run():
    table = ExperimentTable(versions=1000, max_minutes=2)
    assert progress_rows(table, 7, 30) == [("version", "7"), ("run's time", "30 s of 2 min 00 s")]
    assert progress_rows(table, 700, 30) == [("version", "700 of 1000")]
