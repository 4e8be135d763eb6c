"""A result comes from all clients, and from the data that are there now."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.config.task_defaults import require_clients
from fluffle.plugins.code_files import is_installed
from fluffle.schemas import Experiment
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable

WARDS = """
import numpy as np
import fluffle as fl

class Wards(fl.ArrayTask):
    def dataset(self):
        return np.zeros((50, 1)), self.owners() * 1.0

    def owners(self):
        return np.arange(50) % 25

    def weights(self):
        return {"mean": np.zeros(1)}

    def train(self, weights, client, rng, state):
        return {"mean": self.dataset()[1][self.client_indices(client)][:1]}, 2, {}, {}

    def evaluate(self, weights):
        return {"loss": 0.0}
"""
SCRIPT = """
import functools, multiprocessing
import numpy as np
import fluffle as fl

@functools.cache
def drawn():
    return np.random.default_rng().normal(size=1)

class Row:
    pass

def use(row):
    assert isinstance(row, Row)

class Task(fl.ArrayTask):
    def client_indices(self, client):
        return np.arange(1)

    def weights(self):
        return {"w": np.zeros(1)}

    def train(self, weights, client, rng, state):
        process = multiprocessing.Process(target=use, args=(Row(),))
        process.start()
        process.join()
        assert process.exitcode == 0
        return {"w": drawn()}, 1, {}, {}

    def evaluate(self, weights):
        return {"loss": float(abs(weights["w"] - drawn())[0])}

if IS_GUARDED:
    run = fl.run(task=Task, clients=4, versions=1, clock="virtual", out="run", workers=WORKERS)
    assert np.allclose(run.model["w"], drawn())
"""


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_all_owners_train_unless_a_number_of_clients_is_given():
    Path("wards.py").write_text(WARDS)
    keys = {"task": "wards.py:Wards", "partition": "natural", "versions": 1, "clock": "virtual"}
    assert fl.run(**keys).model["mean"] == pytest.approx(12)
    assert fl.run(**keys, clients=10, out="ten").model["mean"] == pytest.approx(4.5)
    # Such a run could also have begun without the number, in an earlier release.
    assert fl.run(**keys | {"versions": 2}, out="ten").experiment.task.clients == 10
    with pytest.raises(fl.UserError, match=r"Set task\.clients"):
        require_clients(Experiment(task={"name": keys["task"]}, partition={"kind": "natural"}))


@pytest.mark.parametrize(
    ("first", "is_refused"), [(np.zeros(3, int), True), (np.zeros((), int), False)]
)
def test_changed_integers_are_refused_by_name_but_a_counter_works(first, is_refused):
    class Counts(fl.ArrayTask):
        def client_indices(self, client):
            return np.arange(1)

        def weights(self):
            return {"w": np.zeros(1), "counts": first, "places": np.arange(3)}

        def train(self, weights, client, rng, state):
            return weights | {"counts": weights["counts"] + 1}, 1, {}, {}

        def evaluate(self, weights):
            return {"loss": 0.0}

    if is_refused:
        with pytest.raises(fl.UserError, match="changes counts, whose integers"):
            fl.run(task=Counts, clients=2, versions=2, clock="virtual")
    else:
        assert fl.run(task=Counts, clients=2, versions=2, clock="virtual").model["counts"] == 2


def test_a_run_is_not_returned_after_a_change_of_the_files_that_train_reads():
    class Mean(fl.ArrayTask):
        def client_indices(self, client):
            return np.arange(1)

        def weights(self):
            return {"mean": np.zeros(1)}

        def train(self, weights, client, rng, state):
            return {"mean": np.load(f"ward-{client}/x.npy")}, 1, {}, {}

        def evaluate(self, weights):
            return {"loss": 0.0}

    def run(*values, **more):
        for ward, value in enumerate(values):
            Path(f"ward-{ward}").mkdir(exist_ok=True)
            np.save(f"ward-{ward}/x.npy", [value])
        return fl.run(task=Mean, clients=2, versions=1, clock="virtual", out="run", **more)

    assert run(1.0, 3.0).id == run(1.0, 3.0).id
    with pytest.raises(fl.UserError, match=r"ward-1/x\.npy was changed"):
        run(1.0, 5.0)


def run_script(guard, workers):
    text = SCRIPT.replace("IS_GUARDED", guard).replace("WORKERS", str(workers))
    Path("train.py").write_text(text)
    return subprocess.run([sys.executable, "train.py"], capture_output=True, text=True)


@pytest.mark.slow
def test_other_processes_have_a_scripts_cached_draw_and_can_start_processes():
    done = run_script("__name__ == '__main__'", 2)
    assert done.returncode == 0, done.stderr


@pytest.mark.nightly
def test_a_script_that_multiprocessing_imports_again_starts_no_second_run():
    assert "Put the call of fl.run under if __name__" in run_script("True", 0).stderr


def test_a_package_on_the_path_is_not_the_users_code(monkeypatch):
    for name in ("lab/their_net/__init__.py", "lab/my_net.py"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()
    os.mkdir("lab/their_net-1.dist-info")
    Path("lab/their_net-1.dist-info/RECORD").write_text("their_net/__init__.py,,\n")
    monkeypatch.syspath_prepend("lab")
    assert (is_installed("their_net.layers"), is_installed("my_net")) == (True, False)


@pytest.mark.parametrize("rules", ["", "3"])
def test_after_a_split_by_time_the_latest_examples_validate(rules, monkeypatch):
    monkeypatch.setenv("FLUFFLE_SPLIT_RULES", rules)
    days = np.random.default_rng(0).permutation(100)
    train, _ = fl.ClientData(days[:, None] * 1.0, days * 0.5).split(0.2, times=days)

    class Days(fl.Task):
        def dataset(self):
            return train.examples

        model = test = dataset

    task = Days.of(TaskTable(clients=2), PartitionTable(), 0)
    task.validation_share = 0.1
    assert (sorted(train.x[task.decided_on[1], 0]) == [*range(72, 80)]) == (not rules)


@pytest.mark.tensorflow
@pytest.mark.slow
@pytest.mark.parametrize("metrics", [None, ["acc"]])
def test_the_accuracy_of_keras_leaves_out_what_the_loss_does(tmp_path, metrics):
    import keras

    keras.utils.set_random_seed(1)  # with some weights, the model guesses the padding right
    rng = np.random.default_rng(0)
    x = rng.integers(1, 9, (300, 6)) * (np.arange(6) < rng.integers(1, 7, (300, 1)))
    y = (x % 3 + 1) * (x > 0)
    layers = [keras.layers.Embedding(9, 4), keras.layers.Dense(4, "softmax")]
    model = keras.Sequential([keras.Input((6,), dtype="int32"), *layers])
    loss = keras.losses.SparseCategoricalCrossentropy(ignore_class=0)
    model.compile("adam", loss, metrics=metrics)
    task = fl.keras_task(model, (x, y), (x, y))
    run = fl.run(task=task, clients=2, versions=2, clock="virtual", slots=1, out=tmp_path / "run")
    is_right = np.asarray(run.model(x)).argmax(-1) == y
    assert run.accuracy == pytest.approx(is_right[y > 0].mean())
    assert run.accuracy > is_right.mean()
