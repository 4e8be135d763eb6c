"""A checkpoint knows how many of their planned trainings the clients have done."""

import pytest

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.schemas import Experiment
from tests.simulation.stopping import record, start


@pytest.mark.nightly
@pytest.mark.tensorflow
@pytest.mark.parametrize("participation", [{}, {"mode": "cohort", "sampling_rate": 0.6}])
def test_a_stopped_simulation_gives_each_client_its_planned_trainings(tmp_path, participation):
    tables = {
        "task": {"name": "synthetic-lr", "clients": 5},
        "partition": {"kind": "natural"},
        "training": {"steps": 1},
        "participation": participation,
        "evaluation": {"every_updates": 0},
        "devices": {"dropout": 0.2, "delay": "half_normal", "delay_s": 4.0, "delay_of": "client"},
        "dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0, "trainings": 2},
    }
    given = Experiment.model_validate(tables)
    assert start(given, tmp_path / "whole").run() == "finished"
    assert start(given, tmp_path / "parts", events=15).run() == "stopped"
    assert start(given, tmp_path / "parts").run() == "finished"
    assert record(tmp_path / "parts") == record(tmp_path / "whole")
    with open_ledger(tmp_path / "parts") as ledger:
        assert ledger.arrived_updates() == dict.fromkeys("01234", 2)
