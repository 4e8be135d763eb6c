"""The model that a user gets is the one whose figures the run reports."""

import json
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

import fluffle as fl
from fluffle.aggregator.ledger.client_rows import save_names
from fluffle.aggregator.ledger.facts.result import lost_best, result_version
from fluffle.aggregator.ledger.summary import summarise
from fluffle.commands.app import app
from fluffle.report import tables
from fluffle.report.run_data import read_runs
from fluffle.results.clients_file import number_of
from fluffle.results.export import read_weights
from fluffle.schemas import Evaluation, Experiment, RunStamp
from fluffle.sweeps.results import rows_of
from fluffle.sweeps.validation_scores import score
from tests.aggregator.ledger.records import made, opened, update_record

#: Version v has the weight v. The validation examples like 3 best, and the test examples 5.
TASK = """
import numpy as np

import fluffle as fl


class Overshoots(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(1)}

    def client_indices(self, client):
        return np.arange(10)

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 1}, 10, {}, {}

    def evaluate(self, weights):
        w = float(weights["w"][0])
        return {"validation_loss": abs(w - 3), "loss": abs(w - 5.25)}
"""
SETTINGS = {
    "task": "overshoots.py:Overshoots",
    "clients": 1,
    "mode": "cohort",
    "strategy": "fedavg",
    "every_updates": 1,
    "progress": False,
}


@pytest.fixture
def code(tmp_path: Path) -> Path:
    (tmp_path / "overshoots.py").write_text(TASK)
    return tmp_path


def weight_in(file: Path) -> float:
    with np.load(file) as arrays:
        (array,) = arrays.values()
        return float(array[0])


@pytest.mark.parametrize(
    ("keys", "wanted"),
    [({"patience": 4}, 3), ({"patience": 50, "versions": 8}, 3), ({"versions": 8}, 8)],
)
def test_every_place_has_the_same_model_and_its_figures(code, keys, wanted):
    run = fl.run(out=code / "run", code=code, clock="virtual", **SETTINGS, **keys)
    loss = abs(wanted - 5.25)

    assert run.model["w"][0] == weight_in(run.folder / "model.npz") == wanted
    assert [*run.weights().values()] == [wanted] == [weight_in(run.export("npz"))]
    assert run.loss == run.summary["loss"] == run.summary["metrics"]["loss"] == loss
    assert run.summary["result_version"] == run.summary["evaluated_version"] == wanted
    assert rows_of([run.folder])[0]["loss"] == loss
    assert score(run.folder) == -abs(wanted - 3)
    (shown,) = tables.facts(read_runs([run.folder]))["test loss at the end"]
    assert float(shown) == loss
    # The last version is still there, and its export leaves the run's model alone
    assert weight_in(run.export("npz", "last")) == run.summary["versions"] > 3
    assert weight_in(run.folder / "model.npz") == wanted


@pytest.mark.slow
def test_under_the_real_clock_the_result_is_the_best_version_measured(code):
    run = fl.run(out=code / "run", code=code, patience=3, versions=2000, **SETTINGS)
    measured = run.history["validation_loss"]
    assert run.model["w"][0] == weight_in(run.folder / "model.npz") == measured.idxmin()
    assert run.loss == abs(measured.idxmin() - 5.25)


def test_a_stored_run_gets_its_best_version_and_an_export_measures_it(code):
    # Given a run whose summary and file have the last version, as before the best was the result
    run = fl.run(out=code / "run", code=code, clock="virtual", patience=4, **SETTINGS)
    run.export("npz", "last", out=run.folder / "model.npz")
    (run.folder / "result.json").unlink()
    (run.folder / "summary.json").write_text(json.dumps(run.summary | {"loss": 1.75}))
    # Then no figure of the last version stands beside the best one
    assert run.model["w"][0] == 3
    assert run.loss is run.summary["loss"] is None
    assert "loss" not in rows_of([run.folder])[0]
    assert "this adds them" in CliRunner().invoke(app, ["show", str(run.folder)]).output
    assert CliRunner().invoke(app, ["export", str(run.folder)]).exit_code == 0
    assert (weight_in(run.folder / "model.npz"), run.summary["loss"]) == (3, 2.25)


def recorded(folder: Path, tables: dict, accuracies: dict[int, float], late: int | None = None):
    """Returns the ledger of five versions. late: this evaluation arrives after the last one."""
    ledger = opened(folder, Experiment.model_validate(tables))
    stamp = RunStamp(run_id="run", run_started=1, epoch=1)

    def evaluate(version: int) -> None:
        metrics = {"accuracy": accuracies[version]}
        one = Evaluation(run=stamp, version=version, worker="e", metrics=metrics, examples=9)
        ledger.record_evaluation(one, 0.0)

    for version in range(5):
        records = [update_record(version, version - 1)] if version else []
        ledger.make_version(made(version, *records), {}, 0.0, keep=1)
        if version in accuracies and version != late:
            evaluate(version)
    if late is not None:
        evaluate(late)
    assert result_version(ledger) == 4  # until the run has finished
    ledger.finish("finished", "", [], {}, 0.0)
    return ledger


@pytest.mark.parametrize(
    ("accuracies", "wanted"),
    [({2: 0.95, 4: 0.8}, 2), ({2: 0.95, 4: 0.9}, 4), ({2: 0.8, 4: 0.7}, 4)],
)
def test_the_result_has_the_target_that_the_run_has_reached(tmp_path, accuracies, wanted):
    ledger = recorded(tmp_path, {"experiment": {"target_accuracy": 0.9}}, accuracies)
    assert result_version(ledger) == wanted
    assert summarise(ledger)["accuracy"] == accuracies[wanted]


def test_the_accuracy_of_an_older_version_is_not_that_of_the_model(tmp_path):
    summary = summarise(recorded(tmp_path, {}, {2: 0.9}))
    assert (summary["accuracy"], summary["evaluated_version"]) == (None, 2)


def test_clients_that_keep_weights_get_the_last_version(tmp_path):
    tables = {"experiment": {"patience": 1}, "weights": {"keep": ["head/*"]}}
    assert result_version(recorded(tmp_path, tables, {2: 0.9, 4: 0.1})) == 4


def test_a_best_version_whose_weights_are_gone_is_named(tmp_path):
    ledger = recorded(tmp_path, {}, {0: 0.1, 1: 0.9, 2: 0.5, 4: 0.4}, late=1)
    assert lost_best(ledger) == summarise(ledger)["lost_best"] == 1
    with pytest.warns(UserWarning, match="Version 1 was the best one"):
        assert read_weights(ledger, "best").version == 2


def test_a_name_that_is_the_number_of_another_client_is_not_guessed(tmp_path):
    ledger = recorded(tmp_path, {}, {})
    save_names(tmp_path, ["1", "7", "2"])
    found = [number_of(ledger, text) for text in ("7", "0", "2", "name:1", "number:1")]
    assert found == ["1", "0", "2", "0", "1"]
    with pytest.raises(fl.UserError, match="Write name:1 or number:1"):
        number_of(ledger, "1")
