"""A run's two baselines, compared with trainings that use only NumPy."""

import csv
import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

import fluffle as fl
from fluffle.commands.app import app
from fluffle.report.run_data import read_run
from fluffle.report.tables import facts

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


class Failing(Line):
    def __init__(self, bad, where):
        self.bad = bad, where

    def client_indices(self, client):
        if self.bad == (client, "indices"):
            raise OSError("no export")
        return super().client_indices(client)

    def mine(self, client):
        indices = self.client_indices(client)
        if self.bad == (client, "train") or (self.bad[1] == "pooled" and len(indices) == 60):
            raise OSError("no export")
        return indices


class Wards(Line):
    def owners(self):
        return np.arange(60) // 20

    def test_owners(self):
        return np.arange(40) // 14


class MeasuredWards(Wards):
    def evaluate(self, weights, test_indices=slice(None)):
        x, y = fl.read_npz(self.data_dir / "rows.npz").examples
        return {"loss": np.mean((x[60:] @ weights["w"] - y[60:])[test_indices] ** 2)}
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


def loss_after(turns: int, rows: slice, start: float = 0.0, test: slice = slice(60, 100)) -> float:
    x, y = ROWS[rows, :3], ROWS[rows, 3]
    w = np.full(3, start)
    for _ in range(turns):
        w -= 0.1 * x.T @ (x @ w - y) / len(y)
    return float(np.mean((ROWS[test, :3] @ w - ROWS[test, 3]) ** 2))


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
    table = facts([read_run(run.folder, "run")])
    assert float(table["test loss, pooled"][0]) == pytest.approx(pooled, rel=0.01)
    assert float(table["test loss, alone"][0]) == pytest.approx(np.mean(alone), rel=0.01)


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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bad", "where", "rows"),
    [("0", "train", slice(60)), ("2", "train", slice(60)), ("0", "indices", slice(20, 60))],
)
def test_any_client_may_fail(bad: str, where: str, rows: slice) -> None:
    parameters = {"task.parameters": {"bad": bad, "where": where}}
    run = run_of("Failing", mode="concurrent", strategy="fedbuff", **parameters)
    _, pooled, _ = fl.baselines(run, turns=4)
    assert pooled["loss"] == pytest.approx(loss_after(4, rows))


def test_the_clients_alone_are_kept_if_the_pooled_training_fails(said: list[str]) -> None:
    run = run_of("Failing", **{"task.parameters": {"bad": "", "where": "pooled"}})
    assert [row["trained_as"] for row in fl.baselines(run)] == ["federated", "alone"]
    assert run.clients["alone_loss"].count() == 3
    assert any("pooled baseline is left out" in line and "no export" in line for line in said)


def test_an_array_task_measures_clients_on_their_own_examples() -> None:
    run = run_of("MeasuredWards", partition="natural")
    fl.baselines(run)
    own = [slice(first, first + 14) for first in (60, 74, 88)]
    alone = [loss_after(6, slice(20 * k, 20 * k + 20), test=own[k]) for k in range(3)]
    together = [loss_after(6, slice(60), test=rows) for rows in own]
    assert run.clients["test_examples"].tolist() == [14, 14, 12]
    assert run.clients["alone_loss"].tolist() == pytest.approx(alone)
    assert run.clients["pooled_loss"].tolist() == pytest.approx(together)
    assert run.clients["test_loss"].tolist() == pytest.approx(together, rel=1e-4)


def test_baselines_say_if_clients_are_measured_on_all_examples(said: list[str]) -> None:
    fl.baselines(run_of("Wards", partition="natural"))
    assert any("measured on all test examples" in line for line in said)
