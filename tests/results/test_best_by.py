"""``experiment.best_by`` chooses the best version and ends a run. Results say what they show."""

from dataclasses import replace

import numpy as np
import pytest

import fluffle as fl
from fluffle.report import tables
from fluffle.report.curves import progress
from fluffle.report.run_data import EvaluationArrays, read_runs
from fluffle.sweeps.halving import score
from tests.runs import write_run

#: By version. Each metric is best at another one.
CURVES = {
    "accuracy": [0.95, 0.9, 0.8, 0.7, 0.7, 0.7, 0.7],
    "auc": [0.5, 0.7, 0.9, 0.8, 0.8, 0.8, 0.8],
    "bias": [3.0, 2.0, -1.0, -2.0, -1.5, -1.5, -1.5],
    "loss": [0.9, 0.8, 0.7, 0.6, 0.5, 0.4, 0.3],
}


class Scripted(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(1, np.float32)}

    def client_indices(self, client):
        return np.arange(1)

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 1}, 1, {}, {}

    def evaluate(self, weights, version):
        found = {name: curve[version] for name, curve in CURVES.items()}
        return found | {f"validation_{name}": value for name, value in found.items()}


def run_with(folder, **keys):
    rounds = {"clients": 1, "mode": "cohort", "strategy": "fedavg", "every_updates": 1}
    quick = {"clock": "virtual", "slots": 1, "progress": False, "versions": 6}
    return fl.run(task=Scripted, out=folder, **rounds, **quick, **keys)


@pytest.mark.parametrize(
    ("keys", "best", "detail"),
    [
        ({"best_by": "auc", "patience": 2}, 2, "validation auc was not better than 0.9 in 2"),
        ({"best_by": "auc", "target_value": 0.7}, 1, "validation auc 0.7 was reached"),
        ({"best_by": "lowest bias", "patience": 2}, 3, "bias was not better than -2 in 2"),
        ({"best_by": "lowest bias", "target_value": 0}, 2, "validation bias -1 was reached"),
    ],
)
def test_the_key_chooses_the_best_version_and_the_end(tmp_path, keys, best, detail):
    run = run_with(tmp_path, **keys)
    assert detail in run.summary["detail"]
    assert [one.item() for one in run.weights("best").values()] == [best]


def test_halving_reports_and_the_warning_follow_the_key(tmp_path):
    with pytest.warns(UserWarning, match=r"Version 6 \(auc 0.8\) is much worse than version 2"):
        run = run_with(tmp_path, best_by="auc")
    assert score(run.folder) == 0.8
    assert run.plot().axes[0].get_ylabel() == "validation auc"
    assert float(*tables.facts(read_runs([run.folder]))["best validation auc"]) == 0.9
    with pytest.raises(fl.UserError, match=r"experiment\.best_by"):
        run_with(tmp_path, best_by="loss")


def test_a_higher_accuracy_with_a_higher_loss_is_not_recommended(tmp_path):
    with pytest.warns(
        UserWarning, match=r"its loss is lower\. To .*experiment\.best_by = 'loss'\.$"
    ):
        run_with(tmp_path / "accuracy")
    run = run_with(tmp_path / "loss", best_by="loss")
    assert [one.item() for one in run.weights("best").values()] == [6]


@pytest.mark.parametrize(
    ("best_by", "said"), [("bias", "'highest NAME' or 'lowest NAME'"), ("f1", "no metric f1")]
)
def test_a_metric_needs_a_direction_and_must_exist(tmp_path, best_by, said):
    with pytest.raises(fl.UserError, match=said):
        run_with(tmp_path, best_by=best_by)


@pytest.mark.parametrize("prefix", ["val_", "validation_"])
def test_the_name_of_a_column_needs_only_one_correction(tmp_path, prefix):
    with pytest.raises(fl.UserError, match=f"Do not add .*'{prefix}'"):
        run_with(tmp_path, best_by=f"{prefix}loss")
    run = run_with(tmp_path, best_by="lowest loss")
    assert [one.item() for one in run.weights("best").values()] == [6]


@pytest.mark.parametrize("most", [0.9, 90.0])
def test_the_axis_shows_the_whole_curve(tmp_path, most):
    (run,) = read_runs([write_run(tmp_path)])
    accuracy = np.array([0.1, *[most] * 29])
    evaluations = EvaluationArrays(np.arange(30) // 10, {"accuracy": accuracy})
    low, high = progress([replace(run, evaluations=evaluations)], "updates").axes[0].get_ylim()
    assert low <= 10
    assert high >= 100 * most
