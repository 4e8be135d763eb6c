"""Sites train and measure with the frozen weights of a run's first model."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.base.toml_text import to_toml
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Experiment
from tests.integration.processes import Start
from tests.integration.three_sites import SITES, TASKS, TRAINING, start_site
from tests.node import Node

pytestmark = [pytest.mark.rabbitmq, pytest.mark.tensorflow, pytest.mark.nightly]


@pytest.mark.timeout(600)
def test_sites_reach_the_weights_of_the_simulation(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    (tmp_path / "tasks.py").write_text(TASKS.replace(", use_bias=False", ""))
    for site in SITES:
        where = ("--broker", rabbitmq.url, "--federation", federation)
        start_site(start, tmp_path, site, "Layers", *where)
    tables = {
        "experiment": {"versions": 2},
        "task": {"name": "tasks.py:Layers", "clients": len(SITES)},
        "participation": {"mode": "cohort"},
        "partition": {"kind": "natural"},
        "evaluation": {"every_updates": 0},
        "aggregation": {"strategy": "fedavg", "on_deadline": "extend"},
        "training": TRAINING,
        "weights": {"freeze": ["*/bias"]},
    }
    (tmp_path / "run.toml").write_text(to_toml(tables))
    first = [np.ones((4, 1)), np.array([3.0])]
    simulated = fl.run(tmp_path / "run.toml", out=tmp_path / "a", clock="virtual", initial=first)
    tables["task"]["clients"] = 0
    tables["participation"] |= {"residents": SITES, "identity": "none"}
    experiment = Experiment.model_validate(tables)
    run = RunContext(experiment, tmp_path / "b", code=tmp_path, initial=simulated.weights(0))
    with closing(RabbitMQBroker(rabbitmq.url, federation).aggregator()) as port:
        assert AggregatorService(run, port).run() == "finished"
    assert simulated.model.get_weights()[1] == 3
    for name, array in fl.load(run.folder).weights().items():
        np.testing.assert_allclose(array, simulated.weights()[name], atol=1e-5)
