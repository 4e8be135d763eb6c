"""The momentum of paced, on quadratics whose optimum is known."""

import heapq
from types import SimpleNamespace

import numpy as np
import pytest

from fluffle.aggregator.ledger.resume_settings import difference_of, with_original_defaults
from fluffle.aggregator.strategies.base import model_of
from fluffle.aggregator.strategies.methods.paced import Paced
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import Experiment

KEY, STATISTICS = "trainable/0", "non_trainable/0"
KINDS = ("paced", "masked")


def strategy_of(kind, clients):
    return Paced(clients, 3, sees_updates=kind != "masked")


def states(strategy, delta, seconds, until, size):
    """Yields the time and the state of each version."""
    state = strategy.init({KEY: np.zeros(size), STATISTICS: np.zeros(1)})
    versions = [np.zeros(size)]
    trainings = sorted((end, client, 0) for client, end in enumerate(seconds))
    buffered = 0
    while trainings[0][0] <= until:
        now, client, base = heapq.heappop(trainings)
        change = delta(client, versions[base], now)
        update = SimpleNamespace(
            client=str(client),
            examples=10,
            tensors={KEY: change, STATISTICS: np.array([7.0])},
        )
        state = strategy.accept(dict(state), update, len(versions) - 1 - base)
        buffered += 1
        if buffered % 3 == 0:
            state = strategy.step(state)
            versions.append(model_of(state)[KEY])
            yield now, state
        heapq.heappush(trainings, (now + seconds[client], client, len(versions) - 1))


def last_weights(*arguments, **keys):
    *_, (_, state) = states(*arguments, **keys)
    return model_of(state)[KEY]


@pytest.mark.parametrize("kind", KINDS)
def test_a_flat_direction_is_learned_sooner_than_in_rounds_beside_a_steep_one(kind):
    parts = np.array([0.005, 1.0])
    seconds = np.linspace(0.9, 1.1, 12)
    found = last_weights(strategy_of(kind, 12), lambda _, w, now: parts * (1 - w), seconds, 80, 2)
    assert abs(1 - found[0]) < (1 - parts[0]) ** (2 * 80)  # rounds in twice the time
    assert abs(1 - found[1]) < 0.02


@pytest.mark.parametrize("kind", KINDS)
def test_noise_alone_moves_the_model_about_as_far_as_in_rounds(kind):
    rng = np.random.default_rng(0)
    clients, laps, size = 9, 100, 500
    seconds = np.linspace(0.9, 1.1, clients)
    strategy = strategy_of(kind, clients)
    found = last_weights(strategy, lambda *_: rng.normal(size=size), seconds, laps, size)
    assert found.std() < 1.4 * np.sqrt(laps / clients)


@pytest.mark.parametrize("kind", KINDS)
def test_equal_deltas_give_a_limited_speed_and_statistics_get_no_momentum(kind):
    run = dict(states(strategy_of(kind, 3), lambda *_: np.ones(1), [1, 1, 1], 400, 1))
    speed = model_of(run[400])[KEY] - model_of(run[399])[KEY]
    assert 2 < speed[0] <= 9
    assert {round(model_of(state)[STATISTICS][0], 9) for state in run.values()} == {7}
    assert not any(STATISTICS in key for key in run[400] if key.startswith("server/"))


MASKED = {"secure_aggregation": {}, "admission": {"norm_factor": 0}}


@pytest.mark.parametrize(
    "tables", [{"aggregation": {"strategy": "paced"}}, MASKED], ids=["named", "by default"]
)
def test_a_run_of_paced_keeps_the_formula_with_which_it_began(tables):
    given = Experiment.model_validate(tables)
    began = Experiment.model_validate({**tables, "aggregation": {"strategy": "paced"}})
    of_this_release = began.model_dump_json()
    of_an_earlier_one = began.model_dump_json(exclude={"aggregation": {"formula"}})
    for text, has_momentum in ((of_this_release, True), (of_an_earlier_one, False)):
        stored = Experiment.stored(text)
        continued = with_original_defaults(given, stored)
        assert difference_of(stored, continued) is None
        state = make_strategy(continued).init({KEY: np.zeros(1)})
        assert (f"server/m/{KEY}" in state) == has_momentum
