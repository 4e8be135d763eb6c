"""The simulator hands over messages without queues, and the ledger records what a real run has."""

from contextlib import closing

import pytest

import fluffle as fl
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.schemas import Experiment
from fluffle.simulation.virtual_run import VirtualRun
from tests.simulation.pull import TASK, simulate


def rows(folder, query):
    with closing(LedgerReader(folder)) as ledger:
        return ledger.query(query)


def test_a_model_that_is_published_again_is_no_new_version(tmp_path, monkeypatch):
    # Given a buffer that has one of its two updates at several deadlines
    _, events = simulate(
        tmp_path / "late",
        monkeypatch,
        experiment={"versions": 5},
        task={"clients": 2},
        aggregation={"strategy": "paced", "quorum": 2, "deadline_s": 1.0, "on_deadline": "extend"},
        devices={"delay": "exponential", "delay_s": 3.0},
    )
    # Then the log has a model only after a full buffer, or after a new attempt with an empty one
    arrived = 0
    for event in events:
        if event["event"] == "version":
            assert arrived in (0, 2)
            arrived = 0
        arrived += event["event"] == "arrived"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["fedavg", "fedadam"])  # clients send weights, or deltas
def test_a_simulation_has_the_versions_and_lengths_of_a_real_run(tmp_path, strategy):
    (tmp_path / "pull.py").write_text(TASK)
    tables = {
        "experiment": {"versions": 4},
        "task": {"name": "pull.py:Pull", "clients": 10},
        "participation": {"mode": "cohort", "sampling_rate": 0.5},
        "aggregation": {"strategy": strategy, "deterministic": True, "on_deadline": "extend"},
        "evaluation": {"every_updates": 0},
    }
    found = []
    for clock in ("real", "virtual"):
        run = fl.run(tables, out=tmp_path / clock, clock=clock, code=tmp_path, progress=False)
        versions = rows(run.folder, "SELECT weights_sha256 FROM versions ORDER BY version")
        found.append(
            (versions, rows(run.folder, "SELECT client, norms FROM updates ORDER BY turn"))
        )
    assert found[0] == found[1]
    assert len(set(found[0][0])) == 5
    assert all("trainable" in norms for _, norms in found[0][1][1:])


@pytest.mark.parametrize("norm_factor", [100.0, 0.0])  # with 0, nobody measures lengths
def test_a_client_whose_weights_are_not_finite_fails_alone(tmp_path, norm_factor):
    broken = '        weights["w"][0] *= np.inf if client == "3" else 1\n        return weights, 10'
    (tmp_path / "pull.py").write_text(TASK.replace("        return weights, 10", broken))
    tables = {
        "experiment": {"versions": 10},
        "task": {"name": "pull.py:Pull", "clients": 5},
        "admission": {"norm_factor": norm_factor},
        "devices": {"delay": "exponential", "delay_s": 1.0},
    }
    run = fl.run(tables, out=tmp_path / "run", clock="virtual", code=tmp_path, progress=False)
    ((client, reason),) = rows(run.folder, "SELECT DISTINCT client, reason FROM failures")
    assert client == "3"
    assert "the training diverged" in reason
    assert rows(run.folder, "SELECT * FROM rejections") == []
    assert run.summary["versions"] == 10


def test_clients_train_while_their_base_is_evaluated(tmp_path):
    # Given an evaluation of version 0 that can end only after a training has begun
    task = TASK.replace("import numpy as np", "import threading\nimport numpy as np")
    task = task.replace("class Pull", "trains = threading.Event()\n\nclass Pull")
    task = task.replace(
        "        return weights, 10", "        trains.set()\n        return weights, 10"
    )
    task = task.replace('return {"loss": 1.0}', 'return {"loss": float(trains.wait(20))}')
    # Otherwise, each method's first call would run alone.
    (tmp_path / "pull.py").write_text(f"{task}\nPull.seeds_generators = False\n")
    experiment = Experiment.model_validate(
        {"experiment": {"versions": 1}, "task": {"name": "pull.py:Pull", "clients": 3}}
    )
    assert (
        VirtualRun(RunContext(experiment, tmp_path / "run", code=tmp_path), slots=2).run()
        == "finished"
    )
    first = rows(tmp_path / "run", "SELECT metrics FROM evaluations WHERE version = 0")
    assert first == [('{"loss": 1.0}',)]
