"""The seed and the table ``[training]`` reach an ``ArrayTask``, or the user learns why not."""

import random
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas import Plan
from fluffle.worker.engines.arrays.trainer import ArrayTrainer
from fluffle.worker.training.interface import Job

HALVING = {"training.version_schedule": {"kind": "step", "every": 1, "factor": 0.5}}


class Adds(fl.ArrayTask):
    """Each training adds ``amount`` to the model."""

    def weights(self):
        return {"sum": np.zeros(1)}

    def client_indices(self, client):
        return np.arange(10)

    def amount(self, client, version):
        return self.training.learning_rate

    def train(self, weights, client, rng, state, version):
        return {"sum": weights["sum"] + self.amount(client, version)}, 10, {}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}


class Draws(Adds):
    def weights(self):
        return {"sum": np.random.normal(size=1)}

    def amount(self, client, version):
        first = np.random.random()
        time.sleep(0.005)  # another slot could draw now
        return first + np.random.random() * random.random()


def run(folder: Path, task: type[fl.ArrayTask], **keys: Any) -> fl.Run:
    usual = {"clients": 4, "versions": 3, "strategy": "fedavg", "mode": "cohort"}
    keys = {"clock": "virtual", **usual, **keys}
    return fl.run(task=task, out=folder, progress=False, **keys)


def without_effect(said: list[str]) -> list[str]:
    return [line.split()[0] for line in said if "has no effect" in line]


def test_the_learning_rate_follows_the_schedule(tmp_path: Path, said: list[str]) -> None:
    assert run(tmp_path, Adds, learning_rate=1.0, slots=4, **HALVING).model["sum"] == 1.75
    assert without_effect(said) == []


def test_a_task_that_applies_the_schedule_itself_does_not_get_it_twice(tmp_path: Path) -> None:
    class Schedules(Adds):
        def amount(self, client, version):
            return self.training.learning_rate * self.training.version_schedule.at(version)

    assert run(tmp_path, Schedules, learning_rate=1.0, **HALVING).model["sum"] == 1.75


def test_a_rate_that_is_read_only_once_cannot_follow_the_schedule(
    tmp_path: Path, said: list[str]
) -> None:
    class Remembers(Adds):
        def weights(self):
            self.rate = self.training.learning_rate
            return super().weights()

        def amount(self, client, version):
            return self.rate

    run(tmp_path, Remembers, learning_rate=1.0, **HALVING)
    assert without_effect(said) == ["training.version_schedule"]


@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_keys_that_the_task_does_not_read_get_one_warning_each(
    tmp_path: Path, said: list[str], clock: str
) -> None:
    keys = {"training.optimizer_parameters": {"weight_decay": 0.1}, "optimizer": "adam"}
    run(tmp_path, Adds, learning_rate=0.5, clock=clock, slots=2, **keys)
    assert without_effect(said) == ["training.optimizer", "training.optimizer_parameters"]


def test_epochs_as_an_argument_get_no_warning(tmp_path: Path, said: list[str]) -> None:
    class Counts(Adds):
        def train(self, weights, client, rng, state, epochs):
            return {"sum": weights["sum"] + epochs}, 10, {}, {}

    assert run(tmp_path, Counts, epochs=2).model["sum"] == 6
    assert without_effect(said) == []


def test_global_generators_give_one_model_with_any_slots(tmp_path: Path, said: list[str]) -> None:
    np.random.seed(1)
    sums = [run(tmp_path / str(slots), Draws, slots=slots).model["sum"] for slots in (1, 4)]
    assert sums[0] == sums[1]
    assert sums[0] != run(tmp_path / "other", Draws, slots=1, seed=7).model["sum"]
    # The user learns why the slots wait, and the script's own numbers continue as without a run
    assert (
        sum("generator of NumPy and Python" in line and "--workers" in line for line in said) == 1
    )
    assert np.random.random() == np.random.RandomState(1).random()


def test_each_turn_has_its_own_numbers_but_the_seed_decides_none_of_a_site(tmp_path: Path) -> None:
    trainer = ArrayTrainer(Plan.of(run(tmp_path, Draws, versions=1).experiment, "delta"))
    base = trainer.initial()

    def drawn(client: str, turn: int) -> float:
        return trainer.train(base, Job(client, turn)).tensors["trainable/sum"].item()

    assert drawn("0", 1) == drawn("0", 1)
    assert len({drawn("0", 1), drawn("0", 2), drawn("1", 1), drawn("lab", 1), drawn("lab", 1)}) == 5


@pytest.mark.parametrize("draws", [False, True])
def test_slots_train_at_the_same_time_if_no_seed_is_needed(tmp_path: Path, draws: bool) -> None:
    both = threading.Barrier(2, timeout=60)

    class Meets(Adds):
        seeds_generators = not draws

        def amount(self, client, version):
            if draws:
                np.random.random()
            if version == 1:
                both.wait()
            return 1

    assert run(tmp_path, Meets, clients=2, slots=2).model["sum"] == 3


def test_a_task_that_begins_to_draw_later_gets_a_warning(tmp_path: Path, said: list[str]) -> None:
    class Late(Adds):
        def amount(self, client, version):
            return np.random.random() if version else 0

    run(tmp_path, Late, slots=1)
    assert sum("this run cannot be repeated exactly" in line for line in said) == 1


@pytest.mark.slow
@pytest.mark.tensorflow
def test_the_dropout_of_a_kept_keras_model_depends_only_on_the_turn(tmp_path: Path) -> None:
    import keras

    class Drops(Adds):
        def __init__(self):
            network = keras.Sequential([keras.Input((64,)), keras.layers.Dropout(0.5)])
            self.kept = {"nets": [network]}

        def amount(self, client, version):
            return float(np.sum(self.kept["nets"][0](np.arange(64.0)[None], training=True)))

    trainer = ArrayTrainer(Plan.of(run(tmp_path, Drops, versions=1).experiment, "delta"))
    results = [trainer.train(trainer.initial(), Job("0", turn)) for turn in (1, 2, 1)]
    first, second, again = (result.tensors["trainable/sum"] for result in results)
    assert first == again != second


def test_a_dataset_that_shuffles_keeps_the_order_of_the_partition(
    tmp_path: Path, said: list[str]
) -> None:
    class Shuffles(Adds):
        client_indices = fl.ArrayTask.client_indices

        def dataset(self):
            y = np.random.default_rng().permutation(200) % 4
            return fl.Examples(y[:, None] * 1.0, y)

        def amount(self, client, version):
            x, _ = self.dataset()
            classes = len(np.unique(x[self.client_indices(client)]))
            x[:] = np.arange(200)[:, None]  # each call returns the caller's own arrays
            return classes

    assert run(tmp_path, Shuffles, partition="labels", labels_per_client=1).model["sum"] == 3
    assert sum("dataset() returns its examples in another order" in line for line in said) == 1


def test_arguments_with_defaults_of_their_own_keep_them(tmp_path: Path, said: list[str]) -> None:
    class Counts(Adds):
        def train(self, weights, client, rng, state, epochs=5, steps=10):
            return {"sum": weights["sum"] + epochs * steps}, 10, {}, {}

    assert run(tmp_path, Counts, epochs=2).model["sum"] == 150
    assert without_effect(said) == ["training.epochs"]


def test_weights_may_number_their_arrays(tmp_path: Path) -> None:
    class Numbers(Adds):
        def weights(self):
            return dict(enumerate([np.zeros(1)]))

        def train(self, weights, client, rng, state):
            return {name: array + 1 for name, array in weights.items()}, 10, {}, {}

    assert run(tmp_path, Numbers).model["0"] == 3
