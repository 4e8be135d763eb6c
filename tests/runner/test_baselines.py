"""A run's two baselines, compared with trainings that use only NumPy."""

from __future__ import annotations

import csv
import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

import fluffle as fl
from fluffle.commands.app import app

TASK = """
import numpy as np
import fluffle as fl


class Line(fl.ArrayTask):
    def dataset(self):
        x, y = fl.read_npz(self.data_dir / "rows.npz").examples
        return fl.Examples(x[:60], y[:60])

    def weights(self):
        return {"w": np.zeros(3)}

    def mine(self, client):
        return self.client_indices(client)

    def train(self, weights, client, rng, state):
        x, y = (half[self.mine(client)] for half in self.dataset())
        return {"w": weights["w"] - 0.1 * x.T @ (x @ weights["w"] - y) / len(y)}, len(y), {}, {}

    def evaluate(self, weights):
        x, y = fl.read_npz(self.data_dir / "rows.npz").examples
        errors = x[60:] @ weights["w"] - y[60:]
        return {"loss": np.mean(errors**2), "accuracy": np.mean(abs(errors) < 1)}


class Dealing(Line):
    def mine(self, client):
        return np.arange(int(client), 60, 3)
"""
ROWS = np.random.default_rng(0).normal(size=(100, 4))
ROWS[:, 3] += ROWS[:, :3] @ [1, 2, 3]
ROUNDS: dict[str, Any] = {"clients": 3, "versions": 6, "mode": "cohort", "strategy": "fedavg"}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("line.py").write_text(TASK)
    np.savez("rows.npz", x=ROWS[:, :3], y=ROWS[:, 3])


def run_of(task: str = "Line", **more: Any) -> fl.Run:
    settings = ROUNDS | more
    return fl.run(task=f"line.py:{task}", clock="virtual", out="run", progress=False, **settings)


def loss_after(turns: int, rows: slice, start: float = 0.0) -> float:
    x, y = ROWS[rows, :3], ROWS[rows, 3]
    w = np.full(3, start)
    for _ in range(turns):
        w -= 0.1 * x.T @ (x @ w - y) / len(y)
    return float(np.mean((ROWS[60:, :3] @ w - ROWS[60:, 3]) ** 2))


def printed(*words: str) -> str:
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.exception
    return result.stdout


def test_baselines_have_the_work_of_the_run_and_show_in_clients_tables_and_curves() -> None:
    # Given 6 versions of one update each, so the clients have trained twice on average
    run = run_of(sampling_rate=0.34)
    alone = [loss_after(6, slice(first, first + 20)) for first in (0, 20, 40)]
    pooled = loss_after(2, slice(60))
    # When
    assert "pooled" in printed("baselines", "run")
    # Then
    assert run.clients["alone_loss"].tolist() == pytest.approx(alone)
    assert run.clients["pooled_loss"].tolist() == pytest.approx([pooled] * 3)
    rows = csv.DictReader(io.StringIO(printed("results", "run")))
    expected = {"federated": run.loss, "pooled": pooled, "alone": np.mean(alone)}
    assert {row["trained_as"]: float(row["loss"]) for row in rows} == pytest.approx(expected)
    figure = run.plot("loss")
    lines = [line.get_ydata()[0] for line in figure.axes[0].lines[1:]]
    assert lines == pytest.approx([pooled, np.mean(alone)])
    assert [text.get_text() for text in figure.legends[0].texts] == [*expected]


def test_a_sweep_has_rows_of_baselines_over_its_seeds() -> None:
    cases = {"Rounds": {"sampling_rate": 1.0}}
    sweep = fl.sweep({}, cases, seeds=2, out="s", task="line.py:Line", **ROUNDS)
    fl.baselines(sweep, clients=2, turns=9)
    table = sweep.table().set_index("trained_as")
    assert table.loc["pooled", "loss"] == pytest.approx(loss_after(9, slice(60)))
    assert table["seeds"].tolist() == [2, 2, 2]
    assert sweep.runs[0].clients["alone_loss"].count() == 2
    text = printed("results", "s", "--over-seeds", "--format", "markdown", "--target", "0.99")
    assert [line.split(" | ")[1] for line in text.splitlines()[2:]] == [*table.index]


def test_a_task_that_deals_its_examples_itself_gets_no_false_pooled_result(said: list[str]) -> None:
    rows = fl.baselines(run_of("Dealing"))
    assert [row["trained_as"] for row in rows] == ["federated", "alone"]
    assert any("The pooled baseline is left out" in line for line in said)


def test_baselines_begin_with_the_weights_of_the_run() -> None:
    run = run_of(initial={"w": np.ones(3)})
    with pytest.raises(fl.UserError, match="Name them again with --initial"):
        fl.baselines(run)
    with pytest.raises(fl.UserError, match="began with other weights"):
        fl.baselines(run, initial={"w": np.zeros(3)})
    _, pooled, _ = fl.baselines(run, initial={"w": np.ones(3)})
    assert pooled["loss"] == pytest.approx(loss_after(6, slice(60), start=1.0))


def test_baselines_of_other_data_or_of_an_earlier_version_are_not_shown(said: list[str]) -> None:
    fl.baselines(run_of())
    run = run_of(versions=8)
    assert "alone_loss" not in run.clients
    assert any("the run has continued since" in line for line in said)
    np.savez("rows.npz", x=ROWS[:, :3], y=-ROWS[:, 3])
    with pytest.raises(fl.UserError, match="The data were changed"):
        fl.baselines(run)
