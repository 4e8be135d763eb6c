"""A renamed copy of each of Fluffle's methods works as a user's file, and gives the same bytes."""

import inspect
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.strategies.base import broadcast_of, update_spec
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import Plan, RunStamp, tensors_sha256
from fluffle.schemas.tables.aggregation import strategies
from fluffle.schemas.tensors import named
from fluffle.worker.training.algorithms import registry
from tests.aggregator.scripted import MODEL, noise
from tests.simulation.strategy_parameters import PARAMETERS

COMMON = ("quorum", "trigger", "deadline_s")


def copy_of(kind: type, folder: Path) -> str:
    """Returns the name of this class in a copy of its file."""
    shutil.copy(inspect.getfile(kind), folder / "mine.py")
    return f"mine.py:{kind.__name__}"


def after_two_versions(experiment: fl.Experiment, code: Path) -> str:
    strategy = make_strategy(experiment, code)
    state = strategy.init(dict(MODEL))
    for version in range(2):
        for client in range(experiment.quorum):
            update = fl.ClientUpdate(
                run=RunStamp(run_id="run", run_started=1, epoch=1),
                **{"update_id": "u", "turn": 1, "base_version": 0, "worker": "w", "examples": 10},
                client=str(client),
                sends=strategy.sends,
                tensors=noise(update_spec(strategy, MODEL), 10 * version + client),
            )
            state = strategy.accept(state, update, version)
        state = strategy.step(state)
    return tensors_sha256(broadcast_of(strategy, state))


@pytest.mark.parametrize("name", strategies())
def test_a_copy_of_a_strategy(name: str, tmp_path: Path) -> None:
    keys = {"quorum": 5, **PARAMETERS.get(name, {})}
    tables = {"task": {"clients": 10}, "training": {"optimizer": "sgd"}}
    original = fl.Experiment.model_validate({**tables, "aggregation": {"strategy": name, **keys}})
    aggregation = {
        "strategy": copy_of(strategies()[name], tmp_path),
        "parameters": {key: value for key, value in keys.items() if key not in COMMON},
        "max_staleness": original.max_staleness,
        "min_updates": original.min_updates,
        **{key: value for key, value in keys.items() if key in COMMON},
    }
    copy = fl.Experiment.model_validate({**tables, "aggregation": aggregation})
    assert after_two_versions(copy, tmp_path) == after_two_versions(original, tmp_path)


def test_a_copy_says_which_default_it_cannot_change(tmp_path: Path) -> None:
    aggregation = {"strategy": copy_of(strategies()["fedasync"], tmp_path)}
    with pytest.raises(fl.UserError, match=r"needs aggregation\.quorum = 1"):
        make_strategy(fl.Experiment.model_validate({"aggregation": aggregation}), tmp_path)


@pytest.mark.parametrize(
    ("asks", "training", "parameters"),
    [
        ("control-variate-I", {}, {"option": "I"}),
        ("control-variate-II", {}, {}),
        ("feddyn", {}, {}),
        ("normaliser", {}, {}),
        ("normaliser", {"proximal_mu": 0.5}, {"mu": 0.5}),
        (None, {"proximal_mu": 0.5}, {"mu": 0.5}),
        (None, {"algorithm": "moon"}, {"mu": 1.0, "temperature": 0.5}),
        (None, {"algorithm": "ditto"}, {"pull": 1.0}),
    ],
)
def test_a_copy_of_a_client_algorithm_runs_instead_of_the_original(
    asks: Any, training: dict[str, Any], parameters: dict[str, Any], tmp_path: Path
) -> None:
    def turn_with(training: dict[str, Any]) -> tuple[type, str]:
        experiment = fl.Experiment.model_validate({"training": {"optimizer": "sgd", **training}})
        plan = Plan.of(experiment, "delta", asks, code=tmp_path)
        algorithm = registry.algorithm_of(plan)
        ones = [np.ones(3, np.float32)]
        base = named("trainable", ones) | named("control", ones) | {"feddyn/alpha": np.array(0.1)}
        turn = fl.Turn(plan, "0", base, {}, 4, lambda start, _: start, lambda: [7 * ones[0]])
        given = algorithm.before(turn)
        after = algorithm.after(turn, named("trainable", [3 * ones[0]]))
        return type(algorithm), repr((given, after.send, after.keep))

    original, expected = turn_with(training)
    own = {"algorithm": copy_of(original, tmp_path), "algorithm_parameters": parameters}
    copy, found = turn_with(own)
    assert inspect.getfile(copy) == str(tmp_path / "mine.py")
    assert found == expected
