"""A sweep with folds ends with one model of all patients, which the validators measure."""

import shutil
import tomllib
from pathlib import Path
from statistics import median_high
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.config.python_arguments import document_of, resolve
from fluffle.organiser.requests.asking import request_for
from fluffle.organiser.study_table.model_selection import ChosenVersion
from fluffle.schemas import UserError
from fluffle.schemas.privacy_accounting import dp_sgd_noise, epsilon_of
from fluffle.site.studies.scope_text import varied_lines
from fluffle.sweeps.final_runs import final_experiment
from tests.cli import says
from tests.exported_model import figures_of_export
from tests.heart import EXAMPLE, SIMULATED, auc, table_of, trained, write_study
from tests.sweeps.proposals import proposed

SWEEP = "sweep", "heart.toml", *SIMULATED, "--set=final_model=true", "--out=s"
PRIVATE = {"epsilon": 1.0, "clip_norm": 1.0, "sampling_rate": 1.0}
KERAS = (EXAMPLE.parent / "heart_private/heart.py").read_text()
TORCH = """
import torch
from fluffle import StudyTable, TorchTask

class Heart(TorchTask):
    metrics = ("auc",)
    def dataset(self):
        return StudyTable(self).read().split(task=self)[0]
    def test(self):
        return StudyTable(self).read().split(task=self)[1]
    def model(self):
        return torch.nn.Linear(2, 2)
"""


@pytest.fixture(autouse=True)
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return write_study()


@pytest.mark.slow
@pytest.mark.nightly
def test_each_validator_measures_the_model_of_a_plain_loop_over_all_other_patients(rows):
    # When the grid grows by a better setting, then the first final models are not used
    for rate in (0.01, 2.0):
        says(*SWEEP, "--grid=validators=a,c", f"--grid=learning_rate={rate}")
    sweep = fl.Sweep("s")
    lines = [line for line in table_of("s") if line["external"]]
    assert [line["site"] for line in lines] == ["a", "c"]
    for line, final in zip(lines, sweep.final_models, strict=True):
        site = line["site"]
        folds = [*Path("s").glob(f"validators={site},learning_rate=2.0,*")]
        versions = median_high(ChosenVersion.of(one).version for one in folds)
        weights = trained(rows[rows.site != site], 2.0, versions)
        assert final.weights()["trainable/w"] == pytest.approx(weights[:2], abs=1e-5)
        assert line["value"] == pytest.approx(auc(rows[rows.site == site], weights), abs=1e-6)
        assert (line["final_model"], final.loss) == (final.folder.name, None)
        assert not any(f'"{site}"' in (one / "findings.json").read_text() for one in folds)
    assert "final" not in says("results", "s", "--format=csv")
    # When a final model is lacking, then no fold stands in, and the sweep makes only this model
    before = [run.id for run in sweep]
    shutil.rmtree(final.folder)
    assert (sweep.left, table_of("s", code=1)[-1]["value"]) == (1, None)
    says(*SWEEP, "--grid=validators=a,c", "--grid=learning_rate=2.0")
    assert (sweep.left, table_of("s")[-1], [run.id for run in sweep]) == (0, lines[-1], before)


@pytest.mark.slow
def test_the_examples_export_and_the_raw_table_give_the_validators_figures():
    document = tomllib.loads((EXAMPLE / "heart.toml").read_text())
    rng = np.random.default_rng(0)
    Path("data").mkdir()
    for site in document["participation"]["residents"]:
        table = pd.DataFrame({"id": range(90)})
        for column in document["task"]["columns"][1:]:
            values = column.get("categories") or range(*column["range"])
            is_empty = rng.random(90) < 0.25 * column.get("may_be_empty", False)
            table[column["name"]] = pd.Series(rng.choice(values, 90)).mask(is_empty)
        table.to_csv(f"data/{site}.csv", index=False)
    keys = "--data=data", "--set=clients=3", "--set=folds=2", "--set=threshold=0.49"
    says("sweep", EXAMPLE / "heart.toml", *SIMULATED, *keys, "--set=learning_rate=0.3", "--out=s")
    line = table_of("s")[-1]
    says("export", Path("s", line["final_model"]), "--format=npz", "--out=model.npz")
    expected = figures_of_export("model.npz", "data/switzerland.csv", "disease")
    assert {name: line[name] for name in expected} == pytest.approx(expected, abs=1e-5)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "code",
    [
        pytest.param(KERAS, marks=pytest.mark.tensorflow),
        pytest.param(TORCH, marks=pytest.mark.extras),
    ],
    ids=["keras", "torch"],
)
def test_a_framework_trains_on_all_rows_and_measures_none(code):
    Path("heart.py").write_text(code)
    says(*SWEEP)
    (final,) = fl.Sweep("s").final_models
    assert ({*final.updates.examples}, final.loss) == ({240, 160}, None)
    assert not (final.folder / "confusion.json").exists()
    assert table_of("s")[-1]["examples"] == 120


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_the_table_has_the_epsilon_of_all_runs_also_of_those_not_chosen():
    Path("heart.py").write_text(KERAS)
    keys = [f"--set=dp_sgd.{key}={value}" for key, value in PRIVATE.items()]
    says(*SWEEP, *keys, "--grid=learning_rate=0.01,0.5")
    (final,) = fl.Sweep("s").final_models
    fold = fl.Sweep("s").runs[0].experiment
    noise = dp_sgd_noise(fold.planned_dp_sgd, fold.training)
    # Each run releases its own noisy count of the patients.
    released = sum([noise.releases(3)] * 4, noise.releases(final.summary["versions"]))
    total = epsilon_of(released, fold.dp_sgd.delta)
    line = table_of("s")[0]
    assert (line["epsilon"], line["epsilon_of_all_runs"]) == pytest.approx((1, total), abs=0.01)
    text = says("study", "table", "s")
    assert all(words in text for words in ("each patient", "All 5 runs", "does not cover"))


@pytest.mark.parametrize("has_final", [None, True])
@pytest.mark.parametrize(
    ("private", "per_run"),
    [(None, 3), (PRIVATE, 3), (PRIVATE | {"trainings": 7}, 7)],
)
def test_a_proposal_covers_a_final_run_exactly_if_it_says_so(has_final, private, per_run):
    document = document_of("heart.toml")[0] | ({"dp_sgd": private} if private else {})
    document["task"]["final_model"] = has_final
    to_train, to_validate = proposed(document, {"training.learning_rate": [0.1, 0.2]})
    runs, models = (5, 1) if has_final else (4, 2)
    assert (to_train.trainings, to_validate.evaluations) == (2 * runs * per_run, 2 * models)
    text = " ".join(varied_lines(SimpleNamespace(study=to_train.study, only_validates=False)))
    assert ("holds out one" in text, "on ALL patients" in text) == (True, bool(has_final))
    for rate, versions in ((0.1, 1), (0.2, 3)):
        final = final_experiment(resolve(document, {"learning_rate": rate}).experiment, versions)
        assert to_train.study.covers(request_for(final, Path()).plan_with_task()) == bool(has_final)


@pytest.mark.parametrize("keys", [{"every_updates": 2}, {"experiment.patience": 2}])
def test_a_run_that_holds_nothing_out_cannot_be_evaluated(keys):
    with pytest.raises(UserError, match="no examples to evaluate"):
        resolve("heart.toml", {"fold": "none", **keys})


def test_a_single_run_says_that_it_trains_no_final_model(said):
    says("run", "heart.toml", *SIMULATED, "--set=final_model=true", "--out=one")
    assert any("task.final_model has no effect" in line for line in said)
