"""One experiment as a simulation, and as three sites on a real broker."""

from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.aggregator.strategies.base import model_of
from fluffle.base.toml_text import to_toml
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Experiment, Tensors
from fluffle.schemas.tables.aggregation import strategies
from fluffle.schemas.tables.algorithms import OF_STRATEGY
from fluffle.schemas.tables.update_steps import STEPS
from tests.cli import says
from tests.integration.processes import Start
from tests.integration.three_sites import SITES, TASKS, TRAINING, start_site
from tests.node import Node

pytestmark = [pytest.mark.rabbitmq, pytest.mark.timeout(600), pytest.mark.nightly]

PAGE = Path(__file__).parents[2] / "docs" / "studies.md"
VERSIONS = 4
KEYS: dict[str, dict[str, Any]] = {
    "clip": {"norm": 0.1},
    "noise": {"std": 0.01},
    "top_k": {"share": 0.25},
    "random_k": {"share": 0.25},
    "cast": {"dtype": "float16"},
    "quantise": {"bits": 4},
    "fedfix": {"trigger": "deadline", "deadline_s": 0.1},
    "fedavg": {"deterministic": True, "on_deadline": "extend"},
    "norm-bounding": {"norm_bound": 0.1},
    "ringmaster": {"delay_threshold": 3},
}
WITHOUT_ROUNDS = ("ace", "fedasync", "ringmaster", "fedfix")
#: Among three updates, the two nearest always have the same score in Krum.
BY_CHANCE = ("noise", "random_k", "cast", "quantise", "krum")


def tables_of(name: str, task: str) -> dict[str, Any]:
    keys = KEYS.get(name, {})
    step = {"update": [{"kind": name, **keys}]}
    return {
        "experiment": {"versions": VERSIONS},
        "task": {"name": f"tasks.py:{task}", "clients": len(SITES)},
        "participation": {"pause_s": [0.1, 0.1]} if name in WITHOUT_ROUNDS else {"mode": "cohort"},
        "evaluation": {"every_updates": 0},
        "aggregation": {
            "keep_older": True,
            **({} if name in STEPS else {"strategy": name, **keys}),
        },
        **(step if name in STEPS else {}),
        **({"training": TRAINING, "partition": {"kind": "natural"}} if task == "Layers" else {}),
    }


def weights_of(run: Path, version: int) -> Tensors:
    with open_ledger(run) as ledger:
        return model_of(ledger.store.read(ledger.file_of(version)))


@pytest.mark.parametrize(
    "task", ["Arrays", pytest.param("Layers", marks=[pytest.mark.tensorflow, pytest.mark.nightly])]
)
def test_sites_get_the_weights_of_the_simulation_unless_the_manual_says_otherwise(
    task: str, start: Start, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    (tmp_path / "tasks.py").write_text(TASKS)
    for site in SITES:
        start_site(
            start, tmp_path, site, task, "--broker", rabbitmq.url, "--federation", federation
        )
    exceptions = [row for row in PAGE.read_text().splitlines() if "| other weights" in row]
    differences = {}
    plain = [name for name in (*strategies(), *STEPS) if name not in OF_STRATEGY]
    for name in OF_STRATEGY if task == "Layers" else plain:
        # Given a simulation
        tables = tables_of(name, task)
        file = tmp_path / f"{name}.toml"
        file.write_text(to_toml(tables))
        simulated = tmp_path / f"{name}-simulated"
        fl.run(file, out=simulated, clock="virtual")
        # When sites take the place of its clients
        tables["task"]["clients"] = 0
        tables["participation"] |= {"residents": SITES, "identity": "none"}
        real = tmp_path / name
        first = weights_of(simulated, 0)
        run = RunContext(Experiment.model_validate(tables), real, code=tmp_path, initial=first)
        with closing(RabbitMQBroker(rabbitmq.url, federation).aggregator()) as port:
            assert AggregatorService(run, port).run() == "finished", name
        says("verify", real)
        # Then
        if name in (*WITHOUT_ROUNDS, *BY_CHANCE):
            assert any(f"`{name}`" in row for row in exceptions), name
            continue
        for key, expected in weights_of(simulated, VERSIONS).items():
            assert np.abs(expected - first[key]).max() > 1e-3, name
            found = weights_of(real, VERSIONS)[key]
            differences[name] = np.abs(found - expected).max()
    assert differences == pytest.approx(dict.fromkeys(differences, 0), abs=1e-5)
