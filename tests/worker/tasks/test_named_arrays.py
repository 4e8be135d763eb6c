"""Whatever a ``state_dict`` holds is trained rightly, or refused by its name before the run."""

from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import fluffle as fl
from fluffle.aggregator.coordinator.admission import is_model
from fluffle.schemas import Plan
from fluffle.worker.engines.arrays.trainer import ArrayTrainer
from fluffle.worker.tasks.named_arrays import arrays_to_tensors, own_name, taken_arrays, tensor_name
from fluffle.worker.tasks.running_statistics import statistics_in
from fluffle.worker.training.interface import Job

LONG = "base_model.model.model.vision_tower.vision_model.encoder.layers.10.self_attn.q_proj.lora_A.default.weight"  # noqa: E501
MASK = np.triu(np.full((3, 3), -np.inf, np.float32), 1)
ONES = np.ones(2, np.float32)
ZEROS = np.zeros(2, np.float32)


def task_with(arrays: dict[Any, Any], **changed: Any) -> type[fl.ArrayTask]:
    """Each training adds 1 to the arrays whose names end with "weight", and sets ``changed``."""

    class Adds(fl.ArrayTask):
        def weights(self):
            return arrays

        def client_indices(self, client):
            return np.arange(10)

        def train(self, weights, client, rng, state):
            added = {name: weights[name] + 1 for name in weights if name.endswith("weight")}
            return weights | added | changed, 10, {}, {}

        def evaluate(self, weights):
            return {"loss": 1.0}

    return Adds


def run(folder: Path, task: type[fl.ArrayTask], **keys: Any) -> fl.Run:
    keys = {"clients": 2, "versions": 2, "strategy": "fedavg", "mode": "cohort", **keys}
    return fl.run(task=task, out=folder / "run", clock="virtual", progress=False, **keys)


@given(st.text(min_size=1, max_size=50) | st.text("ab-/.", min_size=1, max_size=220))
def test_every_name_can_be_sent_and_read_again(key: str) -> None:
    name = tensor_name("trainable", key)
    assert is_model({name: ONES})
    assert own_name(name) == key


@pytest.mark.parametrize("strategy", ["fedavg", "fedbuff", "ca2fl", "median"])
def test_all_kinds_of_arrays_arrive_in_the_model(tmp_path: Path, strategy: str) -> None:
    constants = {
        "mask": MASK,
        "half mask": MASK.astype(ml_dtypes.bfloat16),
        "lowest": np.array([0, np.finfo(np.float32).min], np.float32),
        "causal": np.array([True, False]),
        "steps": np.array(2**60 + 1),
        "dummy": np.zeros(0, np.float32),
    }
    trained = {LONG: ZEROS, "mlp/~/größe:weight": ZEROS, "weight": ZEROS.astype(ml_dtypes.bfloat16)}
    finished = run(tmp_path, task_with(trained | constants), strategy=strategy, versions=1)
    assert [*finished.model] == [*trained, *constants]
    for name, array in trained.items():
        assert finished.model[name].dtype == array.dtype
        assert finished.model[name].tolist() == [1, 1]
    for name, array in constants.items():
        assert finished.model[name].dtype == array.dtype
        np.testing.assert_array_equal(finished.model[name], array)


def test_the_server_takes_steps_with_bfloat16(tmp_path: Path) -> None:
    task = task_with({"weight": ZEROS.astype(ml_dtypes.bfloat16)})
    finished = run(tmp_path, task, strategy="fedbuff", server_learning_rate=0.5)
    assert finished.model["weight"].tolist() == [1, 1]


@pytest.mark.parametrize(
    ("arrays", "why"),
    [
        ({"_extra_state": {"a": ONES}}, "'_extra_state' is a dict"),
        ({"bias": None}, r"'bias' \(NoneType\) is not a dense array"),
        ({"ragged": [ONES, np.ones(3)]}, r"'ragged' \(list\) is not a dense array"),
        ({"spectral": ONES.astype(np.complex64)}, r"'spectral' \(complex64\)"),
        ({"unset": ONES * np.nan}, "'unset' contains NaN"),
        ({"x" * 701: ONES}, "xxx.* too long"),
    ],
)
def test_other_values_are_refused_by_name_before_the_run(
    tmp_path: Path, arrays: dict[Any, Any], why: str
) -> None:
    with pytest.raises(fl.UserError, match=why):
        run(tmp_path, task_with({"weight": ZEROS} | arrays))
    assert not (tmp_path / "run").exists()


def test_a_trained_array_with_infinities_gets_a_warning(tmp_path: Path, said: list[str]) -> None:
    run(tmp_path, task_with({"weight": ZEROS, "transitions": MASK}, transitions=MASK + 1))
    assert sum("train() changes 'transitions'" in line for line in said) == 1


@pytest.mark.parametrize(
    ("arrays", "found"),
    [
        ({"bn.weight": ONES, "bn.running_mean": ONES, "bn.running_var": ONES}, 2),
        ({"bn/gamma:0": ONES, "bn/moving_mean:0": ONES, "bn/moving_variance:0": ONES}, 2),
        ({"params/bn/scale": ONES, "batch_stats/bn/mean": ONES, "batch_stats/bn/var": ONES}, 2),
        ({"0": ONES, "1": ONES, "2": ONES, "3": np.array(7)}, 2),
        ({"w0": ONES, "w1": ZEROS, "w2": ZEROS, "w3": ONES}, 2),
        ({"w0": ONES, "w1": ZEROS, "w2": ONES, "w3": ZEROS}, 0),  # two layer normalisations
        ({"mean": ZEROS, "variance": ONES, "steps": np.array(7)}, 0),
    ],
)
def test_running_statistics_are_recognised(arrays: dict[str, Any], found: int) -> None:
    floats = [name for name, array in arrays.items() if array.dtype.kind == "f"]
    assert statistics_in(arrays) == set(floats[len(floats) - found :])


def test_no_deltas_are_added_to_a_running_variance(tmp_path: Path) -> None:
    task = task_with({"weight": ZEROS, "running_var": ONES}, running_var=ONES / 4)
    assert run(tmp_path, task, strategy="fedavgm").model["running_var"].tolist() == [0.25, 0.25]


def test_a_run_that_began_with_trainable_statistics_continues(
    tmp_path: Path, said: list[str]
) -> None:
    finished = run(tmp_path, task_with({"weight": ZEROS, "running_var": ONES}))
    earlier = {"trainable/weight": ZEROS, "trainable/running_var": ONES}
    trainer = ArrayTrainer(Plan.of(finished.experiment, "delta"))
    assert [*trainer.train(earlier, Job("0", 1)).tensors] == [*earlier]
    assert any("variances can become negative" in line for line in said)


def test_a_single_running_statistic_does_not_include_parts_of_its_name() -> None:
    tensors = arrays_to_tensors({"w": ZEROS, "b": ZEROS, "obs_var": ONES}, "obs_var")
    assert [*tensors] == ["trainable/w", "trainable/b", "non_trainable/obs_var"]


def test_a_misspelt_running_statistic_gets_a_warning(tmp_path: Path, said: list[str]) -> None:
    task = task_with({"weight": ZEROS, "spread": ONES})
    task.running_statistics = ["sprad"]
    run(tmp_path, task)
    assert "running_statistics has 'sprad', but weights() has no array of this name" in said


def test_a_run_starts_from_the_tasks_own_names_or_from_an_earlier_model(tmp_path: Path) -> None:
    task = task_with({LONG: ZEROS, "mask": MASK, "spread": ONES})
    task.running_statistics = ["spread"]
    np.savez(tmp_path / "mine.npz", **{"spread": ONES * 3, "mask": MASK, LONG: ONES * 5})
    first = run(tmp_path / "first", task, initial=tmp_path / "mine.npz")
    saved = np.load(first.folder / "model.npz")
    assert [*saved] == [f"trainable/{LONG}", "non_trainable/mask", "non_trainable/spread"]
    np.testing.assert_array_equal(saved["non_trainable/mask"], MASK)
    second = run(tmp_path / "second", task, initial=first.folder / "model.npz")
    third = run(tmp_path / "third", task, initial=second.model)
    assert third.model[LONG].tolist() == [11, 11]
    assert third.weights()["non_trainable/spread"].tolist() == [3, 3]
    np.testing.assert_array_equal(third.model["mask"], MASK)
    with pytest.raises(fl.UserError, match="spread is missing in the file"):
        run(tmp_path / "fourth", task, initial={LONG: ONES, "mask": MASK})


def test_only_an_array_that_nobody_else_has_is_taken_without_a_copy() -> None:
    kept, viewed, twice = np.zeros(3), np.zeros(3), np.zeros(3)
    view = viewed[:1]
    values = {"kept": kept, "viewed": viewed, "view": kept[:], "a": twice, "b": twice}
    values["own"] = np.zeros(3)
    del viewed, twice
    own = id(values["own"])
    taken = taken_arrays(values, "train()")
    assert id(taken["own"]) == own
    kept += 1
    view += 1
    taken["a"] += 1
    assert [name for name, array in taken.items() if array.any()] == ["a"]
