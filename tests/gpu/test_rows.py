"""In a simulation, updates stay on the GPU, and a version costs one upload and one download."""

import os

import numpy as np
import pytest
import standin

from fluffle.worker.engines.torch.device.row_device import TorchDevice
from tests.simulation.rows import (
    LATE,
    SITUATIONS,
    check_rows,
    experiment_of,
    outcome,
    without_checkpoint,
)
from tests.simulation.stopping import start

pytestmark = pytest.mark.skipif(os.environ["STANDIN"] == "mps", reason="only for CUDA")

TASK = """
import torch
from torch import nn
from fluffle import TorchTask

class Net(TorchTask):
    def dataset(self):
        x = torch.randn(128, 4, generator=torch.Generator().manual_seed(0))
        return x, (x[:, 0] > 0).long()

    test = dataset

    def model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, 2))

class Large(Net):
    def model(self):
        return nn.Sequential(nn.Linear(4, 500), nn.Linear(500, 500), nn.Linear(500, 2))

class Diverging(Net):
    def preprocess(self, x):
        return x * 1e30

    def model(self):
        return nn.Linear(4, 2)
"""
LARGE_BYTES = 4 * (5 * 500 + 501 * 500 + 501 * 2)


@pytest.fixture(autouse=True)
def task_file(tmp_path):
    (tmp_path / "net.py").write_text(TASK)


@pytest.mark.parametrize("name", SITUATIONS)
def test_a_run_with_rows_is_that_without_them(name, tmp_path):
    check_rows(tmp_path / "runs", TASK, SITUATIONS[name], TorchDevice)


def test_a_run_that_stops_has_the_same_bytes(tmp_path):
    given = experiment_of("Net", SITUATIONS["the default with late clients"])
    start(given, tmp_path / "whole", slots=1).run()
    while start(given, tmp_path / "parts", events=11, slots=1).run() == "stopped":
        pass
    np.testing.assert_equal(outcome(tmp_path / "parts"), outcome(tmp_path / "whole"))


@pytest.mark.parametrize("name", ["sampled rounds", "the default", "the default with late clients"])
def test_the_copies_grow_with_the_versions_and_not_with_the_clients(name, tmp_path):
    given = experiment_of("Large", SITUATIONS[name], {"learning_rate": 0.001})
    copied = []
    for events in (60, 200):  # the difference lacks what the start of a run copies
        with standin.counted() as counts:
            versions = without_checkpoint(given, tmp_path / str(events), events, slots=1)
        copied.append(np.array([versions, counts.uploaded, counts.downloaded]))
    versions, uploaded, downloaded = copied[1] - copied[0]
    assert versions >= 5
    # The slot may be one version ahead. The sum has the dtype float64.
    assert uploaded / LARGE_BYTES == pytest.approx(versions, abs=1.5)
    assert downloaded / LARGE_BYTES == pytest.approx(2 * versions, rel=0.2)


@pytest.mark.parametrize(
    "tables",
    [
        {"aggregation": {"strategy": "median"}},
        {
            "aggregation": {"strategy": "fedavg", "averages": "weights", "quorum": 3},
            "devices": LATE,
        },
        {"aggregation": {"quorum": 6}, "participation": {"concurrency": 8}, "devices": LATE},
        {"admission": {"norm_factor": 1.01}},
        {"weights": {"freeze": ["0.*"]}},
    ],
    ids=["median", "stale weights", "a client twice", "rejections", "frozen"],
)
def test_whatever_reads_an_update_gets_its_arrays(tables, tmp_path):
    keeping = {"aggregation": tables.get("aggregation", {}) | {"keep_updates": True}}
    for name, own in {"rows": tables, "host": tables | keeping}.items():
        start(experiment_of("Net", own), tmp_path / name, slots=1).run()
    np.testing.assert_equal(outcome(tmp_path / "rows"), outcome(tmp_path / "host"))


def test_a_training_that_diverges_is_named(tmp_path, caplog):
    given = experiment_of("Diverging", {}, {"learning_rate": 1e30})
    assert start(given, tmp_path / "run", slots=1).run() != "finished"
    assert "diverged" in caplog.text


def test_rows_that_have_no_room_go_to_the_host(tmp_path, monkeypatch):
    given = experiment_of("Large", {}, {"learning_rate": 0.001})
    start(given, tmp_path / "roomy", slots=1).run()
    # The stand-in has no driver that could tell its free memory.
    monkeypatch.setattr(TorchDevice, "free_bytes", lambda _: 4 * 3 * LARGE_BYTES)
    with standin.counted() as counts:
        start(given, tmp_path / "full", slots=1).run()
    assert counts.downloaded > 30 * LARGE_BYTES
    np.testing.assert_equal(outcome(tmp_path / "full"), outcome(tmp_path / "roomy"))
