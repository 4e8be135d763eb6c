"""Each likely mistake in a script's data gets its own message, and correct data get none."""

import itertools

import numpy as np
import pandas as pd
import psutil
import pytest

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.checks.data_warnings import warn_without_model
from fluffle.worker.checks.labels import shift_advice
from fluffle.worker.data import batched_sources, pairing

KERAS = pytest.param(fl.keras_task, marks=pytest.mark.tensorflow)
TORCH = pytest.param(fl.torch_task, marks=pytest.mark.extras)
MAKERS = [fl.keras_task, TORCH]
FRAMES = {
    "shuffled alike": lambda x, y: (x[::-1], y[::-1]),
    "other index": lambda x, y: (x, y.set_axis(y.index + 1)),
    "autoencoder": lambda x, y: (x, x),
    "forecast": lambda x, y: (x, x.a.shift(-1, fill_value=0)),
    "different orders": lambda x, y: (x[::-1], y),
    "one value for each target": lambda x, y: (x.assign(ill=y), y.to_numpy()),
    "row numbers": lambda x, y: (x.reset_index(names="Unnamed: 0"), y),
}
WARNINGS = {"different orders", "one value for each target", "row numbers"}


@pytest.fixture(autouse=True)
def nothing_said_yet():
    for module in (pairing, batched_sources):
        module._warn._given.clear()


def task_of(make, train, test):
    if make is fl.torch_task:
        pytest.importorskip("torch")
    return make(list, train, test)(2, PartitionTable(kind="iid"), 0)


@pytest.mark.parametrize("make", [KERAS, TORCH])
@pytest.mark.parametrize("join", [lambda each: each["b"], dict, fl.ClientData.of])
@pytest.mark.parametrize("case", FRAMES)
def test_pairs_of_data_frames(make, join, case, said):
    x = pd.DataFrame(np.random.default_rng(0).normal(size=(40, 2)), columns=["a", "b"])
    pair = FRAMES[case](x, (x.a > 0).astype(int))
    warn_without_model(task_of(make, join({"a": pair, "b": pair}), pair), True, False)
    assert {one for one in WARNINGS if one in " ".join(said)} == {case} & WARNINGS


class Batches:
    """Is a ``PyDataset`` for Keras, and a ``Dataset`` for PyTorch."""

    num_batches = 2

    def __len__(self):
        return 2

    def __getitem__(self, k):
        return np.eye(2)[[k]], np.array([k])


@pytest.mark.parametrize("make", MAKERS)
@pytest.mark.parametrize("form", [list, lambda parts: dict(enumerate(parts))])
@pytest.mark.parametrize("tested", [2, 3, 4])
def test_lists_of_clients_with_two_lengths(make, form, tested, said):
    task_of(make, form([Batches()] * 3), form([Batches()] * tested)).test_owners()
    assert ("paired by position" in " ".join(said)) == (form is list and tested != 3)


def test_endless_batches_get_a_warning_and_then_a_refusal(monkeypatch, said):
    machine = psutil.virtual_memory()._replace(available=2**29)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: machine)
    no_swap = psutil.swap_memory()._replace(free=0)
    monkeypatch.setattr(psutil, "swap_memory", lambda: no_swap)
    endless = itertools.repeat((np.zeros((8, 2**14)), np.zeros(8)))
    with pytest.raises(fl.UserError, match=r"no memory for more.*take\("):
        batched_sources.batches_to_arrays(endless, "dataset()", None)
    assert sum("still being read" in line for line in said) == 1


def test_to_subtract_1_is_advised_only_if_it_gives_the_classes():
    for labels in itertools.combinations([-1, 0, 1, 1.5, 2, 3], 2):
        assert bool(shift_advice(np.array(labels), 2)) == (labels == (1, 2))
