"""If clients keep weights, their own models are the result, in every place that shows one."""

import io

import numpy as np
import pytest
from rich.console import Console

import fluffle as fl
from fluffle.monitor.terminal_display import print_summary
from fluffle.report import tables
from fluffle.report.curves import by_client, progress
from fluffle.report.run_data import read_runs
from fluffle.sweeps.results import over_seeds, rows_of, settings_in, write_rows
from tests.runs import write_run

pytestmark = [pytest.mark.slow, pytest.mark.tensorflow]

VITALS = """
import numpy as np

from fluffle import Examples, Task


def examples(seed, count):
    x = np.random.default_rng(seed).normal(size=(count, 4)).astype("float32")
    return Examples(x * 20 + 50, x[:, :3].argmax(axis=1))


class Vitals(Task):
    def model(self):
        from keras import Input, Sequential, layers

        norm = layers.BatchNormalization(momentum=0.9, name="norm")
        head = layers.Dense(3, "softmax", name="head")
        return Sequential([Input((4,)), layers.Dense(16), norm, layers.ReLU(), head])

    def dataset(self):
        return examples(0, 600)

    def test(self):
        return examples(1, 400)
"""
SETTINGS = {
    "task": "vitals.py:Vitals",
    "clients": 4,
    "versions": 20,
    "optimizer": "sgd",
    "learning_rate": 0.1,
    "mode": "cohort",
    "strategy": "fedavg",
    "every_updates": 8,
    "progress": False,
}
NORM = {"weights.keep": ["norm/*"]}
HEAD = {"weights.keep": ["head/*"]}
METHODS = {
    "FedAvg": {},
    "FedProx": {"proximal_mu": 0.1},
    "FedBN": NORM,
    "FedBN with FedProx": NORM | {"proximal_mu": 0.1},
    "FedPer": HEAD,
    "FedRep": HEAD | {"algorithm": "fedrep", "epochs": 2},
    "FedBN with FedPer": {"weights.keep": ["norm/*", "head/*"]},
    "Ditto": {"algorithm": "ditto"},
}


@pytest.fixture(scope="module")
def code(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vitals")
    (folder / "vitals.py").write_text(VITALS)
    return folder


@pytest.fixture(scope="module")
def fedbn(code):
    return fl.run(out=code / "fedbn", code=code, clock="virtual", **SETTINGS, **NORM)


@pytest.mark.nightly
def test_the_result_is_that_of_the_own_models(fedbn):
    own = fedbn.clients["exported_accuracy"]
    assert len(own) == 4
    assert fedbn.accuracy == fedbn.summary["accuracy"] == pytest.approx(own.mean())
    assert fedbn.accuracy > 0.85 > fedbn.summary["metrics"]["global_accuracy"]
    assert fedbn.summary["by_client"]["accuracy_worst"] == own.min()
    assert fedbn.history["accuracy"].iloc[-1] == pytest.approx(
        fedbn.clients.personal_accuracy.mean()
    )


def test_a_model_needs_the_name_of_a_client(fedbn):
    for get in (lambda: fedbn.model, lambda: fedbn.model_of("best"), lambda: fedbn.export("keras")):
        with pytest.raises(fl.UserError, match=r"name a client: .*--client NAME"):
            get()
    assert not {"model.keras", "best.keras"} & {path.name for path in fedbn.folder.iterdir()}
    assert "--client NAME" in (fedbn.folder / "model.txt").read_text()
    assert fedbn.export("npz").name == "shared.npz"


def test_tables_and_curves_mark_own_models_beside_global_ones(fedbn, tmp_path):
    folders = [fedbn.folder, write_run(tmp_path)]
    rows = rows_of(folders)
    marks = ["own models", "global model"]
    table = over_seeds(rows, settings_in(rows))
    printed = write_rows(table, "markdown", None, wanted=["accuracy"]).splitlines()[2:]
    assert [line.split("|")[-2].strip() for line in printed] == marks
    runs = read_runs(folders)
    assert tables.facts(runs)["measured on"] == marks
    legend = progress(runs, "updates").legends[0].get_texts()
    assert "(own models)" in " ".join(legend[0].get_text().split())


def test_the_summary_says_whose_accuracy_it_shows(fedbn):
    text = io.StringIO()
    print_summary(Console(file=text, width=200), fedbn.summary, fedbn.folder)
    lines = [" ".join(line.split()) for line in text.getvalue().splitlines()]
    at = lines.index(f"test accuracy {fedbn.accuracy:.2%}")
    assert lines[at + 1].startswith("measured on the clients' own models")
    assert any(line.startswith("model each client has its own") for line in lines)
    assert lines[at + 2].endswith("without the weights that clients keep")


@pytest.mark.nightly
def test_the_figures_are_those_of_the_models_that_users_get(code):
    import keras

    keys = SETTINGS | NORM | {"versions": 2}
    run = fl.run(out=code / "exported", code=code, clock="virtual", **keys)
    assert run.loss == rows_of([run.folder])[0]["loss"]
    assert run.loss == pytest.approx(run.clients.exported_loss.mean())

    # More than a client measures after a training.
    x = np.random.default_rng(0).normal(size=(600, 4)).astype("float32")
    y = x[:, :3].argmax(axis=1)
    parts = {"a": (x[:300], y[:300]), "b": (5 - 3 * x[300:], y[300:])}
    task = fl.keras_task(run.model_of(client=0), parts, parts)
    keys = (
        SETTINGS
        | NORM
        | {
            "task": task,
            "clients": 2,
            "partition": "natural",
            "versions": 2,
            "out": code / "natural",
        }
    )
    run = fl.run(clock="virtual", **keys)
    (run.folder / "clients.json").unlink()  # earlier releases did not measure these models
    rows = fl.run(clock="virtual", **keys).clients.set_index("name")
    for name, examples in parts.items():
        model = keras.saving.load_model(run.export("keras", client=name))
        loss, accuracy = model.evaluate(*examples, verbose=0)
        assert rows.exported_loss[name] == pytest.approx(loss, rel=1e-4)
        assert rows.exported_accuracy[name] == pytest.approx(accuracy)
        assert rows.personal_loss[name] != pytest.approx(loss, rel=1e-4)
        assert run.model_of(client=name).evaluate(*examples, verbose=0) == [loss, accuracy]
    assert run.loss == pytest.approx(rows.exported_loss.mean())


@pytest.mark.nightly
def test_every_metric_is_a_column_and_a_curve(fedbn):
    (row,) = rows_of([fedbn.folder])
    metrics = [name for name in row if "accuracy" in name or "loss" in name]
    last = fedbn.history.iloc[-1]  # a curve has the models right after their training
    assert {"personal_accuracy", "client_accuracy_worst", "train_loss"} <= set(metrics)
    for name in metrics:
        scale = 100 if "accuracy" in name else 1
        drawn = fedbn.plot(name, by="updates").axes[0].lines[0].get_ydata()
        assert drawn[-1] == pytest.approx(scale * last[name]), name


@pytest.mark.nightly
def test_a_sweep_of_eight_methods_shows_the_right_numbers(code):
    settings = SETTINGS | {"by_client": True, "evaluation.test": "always"}
    sweep = fl.sweep({}, METHODS, out=code / "sweep", code=code, **settings)
    rows = rows_of([sweep.folder])
    assert [row["case"] for row in rows] == [*METHODS]
    for row, run in zip(rows, sweep.runs, strict=True):
        assert row["accuracy"] > 0.8, row["case"]
        if run.experiment.keeps_models:
            column = "exported_accuracy" if run.experiment.keeps_weights else "personal_accuracy"
            assert row["accuracy"] == pytest.approx(run.clients[column].mean())
    assert {row["measured_on"] for row in rows} == {"own models", "global model by client"}
    of_ditto = rows_of([sweep.runs[-1].folder])
    assert "own models' accuracy" in write_rows(of_ditto, "markdown", None).lower()
    figure = by_client(read_runs([run.folder for run in sweep.runs]))
    worst = [curve.get_ydata()[-1] for curve in figure.axes[1].lines]
    at_last = [run.history["client_accuracy_worst"].iloc[-1] for run in sweep.runs[:-1]]
    np.testing.assert_allclose(worst, 100 * np.array([*at_last, rows[-1]["client_accuracy_worst"]]))
