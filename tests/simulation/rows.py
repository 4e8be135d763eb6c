"""Simulations whose updates stay on a GPU, beside the same with updates on the host."""

import sys
import threading
from collections import Counter
from contextlib import closing, contextmanager

import numpy as np
import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.base import model_of
from fluffle.schemas import Experiment
from tests.simulation.stopping import Crash, start

VERSIONS = 5
LATE = {"delay": "exponential", "delay_s": 1.0, "upload_bytes_per_s": 1e4}
SITUATIONS = {
    "sampled rounds": {
        "aggregation": {"strategy": "fedavg"},
        "participation": {"mode": "cohort", "sampling_rate": 0.5},
    },
    "the default": {},
    "the default with late clients": {
        "devices": {"client_delays_s": [(s, s) for s in (1, 1, 1, 1, 1.1, 1.2, 3.5, 6)]}
    },
    "the default with a few at work": {"participation": {"concurrency": 3}, "devices": LATE},
    "fedbuff": {"aggregation": {"strategy": "fedbuff", "quorum": 3}, "devices": LATE},
    "paced": {"aggregation": {"strategy": "paced", "quorum": 3}, "devices": LATE},
}

KERAS = """
import keras
import numpy as np
from fluffle import Examples, Task

class Net(Task):
    def dataset(self):
        x = np.random.default_rng(0).normal(size=(128, 4)).astype(np.float32)
        return Examples(x, (x[:, 0] > 0).astype(np.int32))

    test = dataset

    def model(self):
        hidden = [keras.layers.Dense(8, "tanh"), keras.layers.BatchNormalization()]
        return keras.Sequential([keras.Input((4,)), *hidden, keras.layers.Dense(2, "softmax")])
"""


def experiment_of(task, situation, training=None):
    tables = {
        "experiment": {"versions": VERSIONS},
        "task": {"name": f"net.py:{task}", "clients": 8, "validation": 0.0},
        "partition": {"kind": "iid"},
        "training": {"optimizer": "sgd", "learning_rate": 0.1, "batch_size": 8, **(training or {})},
        "evaluation": {"every_updates": 1000},
    }
    return Experiment.model_validate(tables | situation)


def outcome(folder):
    """Returns the last model, and what became of each update."""
    with closing(LedgerReader(folder)) as ledger:
        ((file,),) = ledger.query("SELECT file FROM versions WHERE version = ?", VERSIONS)
        updates = ledger.query("SELECT client, version, disposition FROM updates ORDER BY rowid")
        return model_of(ledger.store.read(file)), updates


@contextmanager
def calls_of(*functions):
    """Counts the calls of these functions by name, in this thread and in new ones."""
    codes = {function.__code__ for function in functions}
    calls = Counter()

    def note(frame, event, _):
        if event == "call" and frame.f_code in codes:
            calls[frame.f_code.co_name] += 1

    threading.setprofile(note)
    sys.setprofile(note)
    try:
        yield calls
    finally:
        threading.setprofile(None)
        sys.setprofile(None)


def without_checkpoint(given, folder, events=120, **how):
    """Run a part of a long run, and return its number of versions."""
    longer = given.experiment.model_copy(update={"versions": 1000})
    with pytest.raises(Crash):
        start(given.model_copy(update={"experiment": longer}), folder, events, True, **how).run()
    assert not [*folder.glob("weights/cache_*")]
    with closing(LedgerReader(folder)) as ledger:
        assert ledger.latest_version() > 1
        return ledger.latest_version()


def check_rows(folder, task, situation, device, training=None, **how):
    """A version costs one download. The model is that of a run without rows, also after stops."""
    folder.mkdir()
    (folder / "net.py").write_text(task)
    given = experiment_of("Net", situation, training)
    # A run that keeps its updates needs all of them on the host.
    keeping = given.aggregation.model_copy(update={"keep_updates": True})
    on_host = given.model_copy(update={"aggregation": keeping})
    how = {"slots": 1, **how}
    with calls_of(device.to_host, device.weighted_sum) as calls:
        assert start(on_host, folder / "host", **how).run() == "finished"
        assert not calls
        versions = without_checkpoint(given, folder / "long", **how)
        assert calls == {"weighted_sum": versions}
    assert start(given, folder / "whole", **how).run() == "finished"
    stops = 0
    while start(given, folder / "parts", events=23, **how).run() == "stopped":
        stops += 1
    assert stops
    assert not (folder / "parts" / ".recorded").exists()
    model, updates = outcome(folder / "host")
    for name in ("whole", "parts"):
        found, counted = outcome(folder / name)
        assert counted == updates
        for key, array in model.items():
            np.testing.assert_allclose(found[key], array, rtol=1e-5, atol=1e-6, err_msg=key)
