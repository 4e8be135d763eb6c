"""A run stores its code and a description of its data, and notices when they change."""

import hashlib
import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.plugins.code_files import code_sha256, files_of, imported_from
from tests.stored.commands import asked, fluffle

#: The accuracy shows which code has run. Training adds the mean of the first column and of the
#: labels, so the model shows how the file was read.
TASK = """
from functools import cached_property

import numpy as np

import fluffle as fl
from knobs.level import LEVEL


class Visits(fl.ArrayTask):
    @cached_property
    def data(self):
        return fl.read_csv(self.data_dir / "visits.csv", target="pain", client="ward")

    def dataset(self):
        return self.data.examples

    def weights(self):
        return {"seen": np.zeros(3, np.float32)}

    def train(self, weights, client, rng, state):
        seen = [self.data.x[:, 0].mean(), self.data.y.mean(), LEVEL]
        return {"seen": np.float32(seen)}, 1, {}, {}

    def evaluate(self, weights):
        return {"accuracy": LEVEL}
"""
MODEL = """
import keras

import fluffle as fl


class Double(keras.layers.Layer):
    def call(self, x):
        return 2 * x


class Visits(fl.Task):
    def __init__(self, own_layer):
        self.own_layer = own_layer

    def read(self):
        return fl.read_csv(self.data_dir / "visits.csv", target="pain", client="ward")

    def model(self):
        data = self.read()
        scale = keras.layers.Rescaling(1 / float(data.x.max()))
        last = keras.layers.Dense(len(data.classes), "softmax")
        layers = [scale, *[Double()] * self.own_layer, last]
        return keras.Sequential([keras.Input(data.x.shape[1:]), *layers])

    def dataset(self):
        data = self.read()
        return data.x * 1, data.y

    test = dataset
"""
ROWS = [(f"w{i % 2}", 30 + 3 * i, 80 - i, ("mild", "none", "severe")[i % 3]) for i in range(12)]
SETTINGS: dict[str, Any] = {
    "experiment": {"versions": 2},
    "task": {"name": "visits.py:Visits", "clients": 2, "validation": 0},
    "aggregation": {"strategy": "fedavg", "quorum": 2},
    "participation": {"mode": "cohort"},
    "devices": {"delay": "exponential", "delay_s": 0.001},
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.chdir(tmp_path)
    Path("visits.py").write_text(TASK)
    Path("unused.py").write_text("")
    Path("knobs").mkdir()
    Path("knobs/__init__.py").write_text("")
    set_level("0.5")
    write_table(ROWS)
    with imported_from(tmp_path, ["knobs"]):  # each test has its own module of this name
        yield


def set_level(level: str) -> None:
    Path("knobs/level.py").write_text(f"LEVEL = {level}\n")


def write_table(rows: list[Any], header: str = "ward,age,pulse,pain") -> None:
    Path("visits.csv").write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]))


def run(**more: Any) -> fl.Run:
    return fl.run(SETTINGS, **{"out": "run", "slots": 1, "progress": False} | more)


def means(done: fl.Run) -> list[float]:
    return done.model["seen"].tolist()


def sweep(seeds: int, **more: Any) -> fl.Sweep:
    cases: Any = {"Ours": {}}
    return fl.sweep(SETTINGS, cases, seeds=seeds, out="sweep", progress=False, **more)


def test_a_run_stores_its_code_and_a_description_without_examples() -> None:
    done = run()
    names = ["knobs/__init__.py", "knobs/level.py", "visits.py"]
    copies = {path.relative_to("run/code").as_posix() for path in Path("run/code").rglob("*.py")}
    assert copies == {*names}
    (stage,) = json.loads(Path("run/provenance.json").read_text())
    listing = "".join(f"{hashlib.sha256(Path(n).read_bytes()).hexdigest()}  {n}\n" for n in names)
    assert stage["code_sha256"] == hashlib.sha256(listing.encode()).hexdigest()
    assert stage["code_sha256"] == code_sha256(files_of(["visits.py:Visits"], Path("run/code")))
    table = stage["data"]["files"]["visits.csv (pain)"]
    assert (table["count"], table["clients"], table["range"]) == (12, ["w0", "w1"], "30 to 80")
    assert (done.columns, done.classes) == (("age", "pulse"), ("mild", "none", "severe"))


@pytest.mark.slow
@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_a_run_continues_with_changed_code_only_knowingly(clock: str) -> None:
    run(clock=clock, keep_updates=True)
    set_level("0.75")
    longer: dict[str, Any] = {"clock": clock, "keep_updates": True, "versions": 4}
    with pytest.raises(fl.UserError, match=r"knobs/level.py was changed .* --accept-changes"):
        run(**longer)
    continued = run(**longer, accept_changes=True)
    assert (continued.accuracy, continued.summary["versions"]) == (0.75, 4)
    assert "0.75" in Path("run/code/knobs/level.py").read_text()
    if clock == "real":
        assert "0.5" in Path("run/code/.earlier/1/knobs/level.py").read_text()
    else:  # no training of the earlier code is used again
        assert continued.weights(2)["trainable/seen"][2] == 0.75
        assert "0.5" in Path("run/replaced-1/code/knobs/level.py").read_text()
    assert run(**longer | {"versions": 5}).summary["versions"] == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "says"),
    [
        (ROWS[:-1], "has 11 examples instead of 12"),
        (ROWS[::-1], "has other values, or another order"),
        ([*ROWS, ("w0", 1, 2, "acute")], r"has new classes \(acute\)"),
        ([*ROWS, ("w2", 1, 2, "mild")], r"has new clients \(w2\)"),
        ([(w, a / 100, p / 100, y) for w, a, p, y in ROWS], "has inputs from 0.3 to 0.8 instead"),
    ],
)
def test_changed_data_are_named(rows: list[Any], says: str) -> None:
    run()
    write_table(rows)
    with pytest.raises(fl.UserError, match=rf"visits.csv \(pain\) {says}.* --accept-changes"):
        run(versions=3)
    assert run(versions=3, accept_changes=True).classes[:3] == ("mild", "none", "severe")


def test_a_run_keeps_its_columns_if_the_file_has_more_in_another_order() -> None:
    before = means(run())
    write_table([(w, p, 7 * a % 5, a, y) for w, a, p, y in ROWS], "ward,pulse,new,age,pain")
    assert means(run(versions=4)) == pytest.approx(before)


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_worker_processes_read_as_the_run_began(rabbitmq: Any, federation: str) -> None:
    before = means(run())
    write_table([(w, p, a, y) for w, a, p, y in ROWS], "ward,pulse,age,pain")
    more = ("--broker", rabbitmq.url, "--federation", federation, "--workers", 1)
    asked(
        "run", shutil.copy("run/experiment.toml", "."), "--out", "run", "--set", "versions=4", *more
    )
    assert means(fl.load("run")) == pytest.approx(before)


def test_moved_data_are_the_same_data() -> None:
    run()
    Path("elsewhere").mkdir()
    shutil.move("visits.csv", "elsewhere")
    assert run(versions=3, data="elsewhere").summary["versions"] == 3


def test_a_run_that_failed_before_its_first_version_may_be_corrected() -> None:
    Path("visits.py").write_text(TASK.replace("seen = [", "seen = 1 / 0 + ["))
    with pytest.raises(fl.UserError, match="ZeroDivisionError"):
        run()
    Path("visits.py").write_text(TASK)
    assert run().status == "finished"


@pytest.mark.slow
def test_a_sweep_keeps_runs_of_different_code_apart(caplog: pytest.LogCaptureFixture) -> None:
    sweep(2)
    set_level("0.875")
    with pytest.raises(fl.UserError, match=r"knobs/level.py was changed .* --accept-changes"):
        sweep(4)
    done = sweep(4, accept_changes=True)
    assert [(row["seeds"], row["accuracy"]) for row in done.table_rows()] == [(2, 0.5), (2, 0.875)]
    assert "made with different code" in caplog.text
    _, table, _ = fluffle("results", "sweep", "--over-seeds", "--format", "markdown")
    assert all(f"| Ours | {row['code_hash']} |" in table for row in done.table_rows())
    assert len(done.plot().legends[0].get_texts()) == 2


def test_a_sweep_keeps_runs_on_different_data_apart() -> None:
    sweep(2)
    write_table(ROWS[:-1])
    with pytest.raises(fl.UserError, match="The data were changed"):
        sweep(3)
    first, second = sweep(3, accept_changes=True).table_rows()
    assert (first["seeds"], second["seeds"]) == (2, 1)
    assert first["data_hash"] != second["data_hash"]


def test_the_models_of_a_sweep_need_only_its_folder() -> None:
    sweep(1)
    shutil.move("sweep", "moved")
    shutil.rmtree("knobs")
    for name in ("visits.py", "visits.csv"):
        Path(name).unlink()
    assert [done.model["seen"][2] for done in fl.Sweep("moved")] == [0.5]


@pytest.mark.nightly
@pytest.mark.tensorflow
@pytest.mark.parametrize("own_layer", [False, True])
def test_a_keras_model_needs_neither_the_data_nor_the_files(own_layer: bool) -> None:
    import keras
    import tensorflow as tf

    Path("visits.py").write_text(MODEL)
    run(clock="virtual", **{"task.parameters": {"own_layer": own_layer}})
    x = np.float32([[40, 70]])
    expected = np.asarray(fl.load("run").model(x))
    Path("visits.py").unlink()
    Path("visits.csv").unlink()
    if not own_layer:  # as in a sweep, or in a run that has not finished
        Path("run/model.keras").unlink()
    model = fl.load("run").model
    assert model.compiled
    assert np.asarray(model(x)) == pytest.approx(expected)
    for kind, out in (("keras", "out.keras"), ("saved_model", "served")):
        code, _, err = fluffle("export", "run", "--format", kind, "--out", out)
        assert code == 0, err
    assert np.asarray(tf.saved_model.load("served").serve(x)) == pytest.approx(expected)
    if not own_layer:
        assert np.asarray(keras.models.load_model("out.keras")(x)) == pytest.approx(expected)
    names = json.loads(Path("out.names.json").read_text())
    assert (names["columns"], names["classes"]) == (["age", "pulse"], ["mild", "none", "severe"])


@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_model_is_built_from_changed_code_only_knowingly(
    caplog: pytest.LogCaptureFixture,
) -> None:
    Path("visits.py").write_text(MODEL)
    done = run(clock="virtual", **{"task.parameters": {"own_layer": True}})
    Path("visits.py").write_text(MODEL.replace("2 * x", "3 * x"))
    assert float(done.model.layers[1](np.ones(1))[0]) == 2
    assert "visits.py was changed after the run had started" in caplog.text
    assert float(fl.load("run", accept_changes=True).model.layers[1](np.ones(1))[0]) == 3
