"""A run stores the encoding of its table, and predicts from raw rows with every kind of task."""

import json
import re
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.results.code_variants import differing_tests_warning
from fluffle.results.export import export
from fluffle.results.model_loading import SourcePaths
from fluffle.results.prediction import predictions
from fluffle.schemas import Plan
from fluffle.worker.tasks.registry import load_task
from tests.results.table_run import EXPECTED, NEW, TASK, next_day, parts, simulate
from tests.site.scripted_leader import experiment
from tests.worker.files.patient_table import ALL, INPUTS, patients


def linear_run(folder: Path, arguments: dict[str, Any], code: str = TASK) -> fl.Run:
    patients().to_csv(folder / "t.csv", index=False)
    (folder / "linear.py").write_text(code.replace("ARGUMENTS", repr(arguments)))
    return simulate(folder, "linear.py:Linear", code=folder)


def test_a_run_predicts_and_is_exported_without_its_data(tmp_path: Path) -> None:
    linear_run(tmp_path, ALL)
    (tmp_path / "t.csv").unlink()
    NEW.to_csv(tmp_path / "new.csv", sep=";", decimal=",", index=False)
    run = fl.load(tmp_path / "run")
    assert run.columns == INPUTS
    for table in (NEW, tmp_path / "new.csv"):
        np.testing.assert_allclose(run.predict(table), EXPECTED @ run.model["w"], atol=1e-4)
    export(run.folder, "npz", "last", tmp_path / "mine.npz")
    stems = (tmp_path / "mine", run.folder / "model", run.folder / "best")
    for file in (stem.with_suffix(".encoding.json") for stem in stems):
        np.testing.assert_allclose(fl.read_inputs(NEW, like=file), EXPECTED, atol=1e-5)


def test_a_table_of_numbers_needs_no_encoding(tmp_path: Path) -> None:
    code = TASK.replace("self.data.examples", "self.data.split(0.2)[0].examples")
    run = linear_run(tmp_path, {"features": ["weight", "pain"]}, code)
    expected = NEW[["weight", "pain"]].to_numpy() @ run.model["w"]
    np.testing.assert_allclose(run.predict(NEW), expected, atol=1e-4)
    assert run.encoding is None


@pytest.mark.parametrize("change", ["x = x / 2", "x /= 2"])
@pytest.mark.parametrize("arguments", [ALL, {"features": ["weight", "pain"]}])
def test_inputs_that_the_task_has_changed_are_not_guessed(
    change: str, arguments: dict[str, Any], tmp_path: Path
) -> None:
    changed = f"x, y = self.data.examples; {change}; return x, y"
    run = linear_run(tmp_path, arguments, TASK.replace("return self.data.examples", changed))
    with pytest.raises(fl.UserError, match="does not show how a table becomes"):
        run.predict(NEW)
    assert not (run.folder / "model.encoding.json").exists()


@pytest.mark.slow
@pytest.mark.tensorflow
def test_keras_predicts_and_test_examples_need_the_same_encoding(tmp_path: Path) -> None:
    import keras

    model = keras.Sequential([keras.Input((len(INPUTS),)), keras.layers.Dense(2, "softmax")])
    train, test = parts()
    alone = fl.read_frame(patients(2), target="ill", **ALL)
    with pytest.raises(fl.UserError, match=r"test\(\) has another encoding .* like=train"):
        simulate(tmp_path / "wrong", fl.keras_task(model, train, alone))
    raw = (NEW, train.y)
    with pytest.raises(fl.UserError, match=r"read_frame.*categories=\['sex'\]"):
        simulate(tmp_path / "raw", fl.keras_task(model, raw, raw))

    def own_loss(y: Any, outputs: Any) -> Any:
        return keras.losses.sparse_categorical_crossentropy(y, outputs)

    model.compile(loss=own_loss)
    run = simulate(tmp_path, fl.keras_task(model, train, test, metrics=["f1"]), positive=0)
    predicted, true = np.argmax(run.model(test.x), 1) == 0, test.y == 0
    f1 = 2 * sum(predicted & true) / (sum(predicted) + sum(true))
    assert run.summary["metrics"]["f1"] == pytest.approx(f1)
    expected = run.model(EXPECTED)
    for given in (None, model):
        np.testing.assert_allclose(next_day(run, model=given).predict(NEW), expected, atol=1e-5)


def test_a_second_run_is_told_of_other_columns_and_test_examples(
    tmp_path: Path, said: list[str]
) -> None:
    code = TASK + "\n    def test(self):\n        return self.data.examples\n"
    first = linear_run(tmp_path, {"features": ["weight", "pain"]}, code)
    (tmp_path / "other.py").write_text(code.replace("**ARGUMENTS", "features=['pain', 'weight']"))
    initial = first.folder / "model.npz"
    second = simulate(tmp_path / "b", "other.py:Linear", code=tmp_path, initial=initial)
    assert any("order pain, weight, but model.npz has weight, pain" in line for line in said)
    runs = {run.folder: run.experiment for run in (first, second)}
    assert "different test examples" in str(differing_tests_warning(runs))
    with pytest.warns(UserWarning, match="times larger.*1 empty row"):
        outputs = first.predict(NEW.assign(weight=NEW.weight * 1000).reindex([-1, *NEW.index]))
    assert np.flatnonzero(np.isnan(outputs)).tolist() == [0]


def test_the_manual_applies_an_encoding_with_pandas_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = (Path(__file__).parents[2] / "docs/reference/run-folder.md").read_text()
    monkeypatch.chdir(tmp_path)
    Path("model.encoding.json").write_text(parts()[0].encoding.as_json())
    NEW.to_csv("new.csv", index=False)
    names: dict[str, Any] = {"pd": pd, "json": json, "Path": Path}
    exec(re.findall(r"pandas alone.*?```python(.*?)```", page, re.S)[0], names)
    np.testing.assert_allclose(names["x"], EXPECTED, atol=1e-5)


@pytest.mark.parametrize(
    "new",
    [
        "9.250;süd\n".encode("cp1252"),
        "9.250;süd;1\n;;\n",
        "n,ort\n9250.000,süd\n",
        "n;ort\n9250.0;süd\n",
    ],
)
def test_new_rows_are_plain_or_in_the_training_format(new: Any, tmp_path: Path) -> None:
    file = tmp_path / "t.csv"
    file.write_bytes("4.100;süd;0\n5.000;ost;1\n".encode("cp1252"))
    form = {"decimal": ",", "encoding": "cp1252", "names": ["n", "ort", "y"]}
    train = fl.read_csv(file, target="y", categories=["ort"], **form)
    file.write_bytes(new.encode() if isinstance(new, str) else new)
    assert fl.read_inputs(file, like=train).tolist() == [[9250, 0, 1]]


@pytest.mark.parametrize("method", ["test", "held_out"])
@pytest.mark.parametrize("how", ["like=self.data", "features=['weight']"])
def test_an_array_task_is_told_of_classes_with_two_numbers(
    method: str, how: str, tmp_path: Path, said: list[str]
) -> None:
    patients().to_csv(tmp_path / "held-out.csv", index=False)
    code = TASK.replace("self.data.y).mean()", f"self.{method}().y).mean()")
    code += f"""
    def {method}(self):
        file = self.data_dir / "held-out.csv"
        return fl.read_csv(file, target="ill", target_kind="classes", {how}).examples
"""
    linear_run(tmp_path, {"features": ["weight"], "classes": ["1", "0"]}, code)
    warned = [line for line in said if "as 0, 1, but dataset() as 1, 0" in line and "like=" in line]
    assert bool(warned) == ("like" not in how)


GIVEN = {"features": ["weight", "sex"], "categories": {"sex": ["m", "f"]}}


@pytest.mark.parametrize(
    ("arguments", "dataset", "refusal"),
    [
        (GIVEN, "self.data.examples", None),
        (GIVEN, "self.data.split(0.2)[0].examples", None),
        ({"features": ["weight", "pain"]}, "self.data.examples", None),
        (GIVEN, "self.data.x.clip(0, 99, out=self.data.x), self.data.y", "without a change"),
        (GIVEN | {"fill": "mean"}, "self.data.examples", "values of fill= would come from"),
        (GIVEN, "np.load(self.data_dir / 't.csv')", "fails here: .*t.csv.* data= in fl.load"),
    ],
)
def test_the_organiser_of_sites_predicts_without_data(
    arguments: dict[str, Any], dataset: str, refusal: str | None, tmp_path: Path
) -> None:
    code = TASK.replace("return self.data.examples", f"return {dataset}")
    (tmp_path / "linear.py").write_text(code.replace("ARGUMENTS", repr(arguments)))
    run = experiment(task={"name": "linear.py:Linear", "clients": 0}, training={})
    plan = Plan.of(run, "delta", code=tmp_path)
    w = np.arange(1, 3 + ("categories" in arguments), dtype=np.float32)
    predict = partial(predictions, tmp_path, plan, SourcePaths(), {"trainable/w": w}, NEW)
    if refusal:
        with pytest.raises(fl.UserError, match=refusal):
            predict()
        return
    inputs = [NEW.sex == "m", NEW.sex == "f"] if "categories" in arguments else [NEW.pain]
    np.testing.assert_allclose(predict(), w @ np.array([NEW.weight, *inputs]), rtol=1e-5)
    with pytest.raises(fl.UserError, match="there is no file"):
        load_task(plan).dataset()
