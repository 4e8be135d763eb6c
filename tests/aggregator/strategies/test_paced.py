"""The strategy paced, on single buffers and on a model whose clients all reach the optimum."""

from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest

from fluffle.aggregator.strategies.base import model_of
from fluffle.aggregator.strategies.methods.paced import MAX_GAIN, MAX_GAIN_UNSEEN, Paced
from fluffle.schemas.rows import WATCHED_VALUES

KEY = "trainable/0"


def update(delta, examples=10):
    return SimpleNamespace(tensors={KEY: np.array([delta], float)}, examples=examples)


def plain(*numbers, **keys):
    """Without momentum, the model moves by exactly the step."""
    return Paced(*numbers, **keys, has_momentum=False)


def position(state):
    return float(model_of(state)[KEY][0])


def step(strategy, state, *arrivals):
    return strategy.step(strategy.accept_all(dict(state), arrivals))


def steady(strategy, staleness, versions=60):
    """Returns the state after versions whose updates all have the delta 1 and this staleness."""
    state = strategy.init({KEY: np.zeros(1)})
    for version in range(versions):
        arrival = (update(1), min(version, staleness))
        state = step(strategy, state, *[arrival] * strategy.quorum)
    return state


def test_fresh_updates_make_the_step_of_fedavg():
    strategy = plain(clients=100, quorum=2)
    state = steady(strategy, staleness=0)
    following = step(strategy, state, (update(1, examples=15), 0), (update(5, examples=5), 0))
    assert position(following) - position(state) == pytest.approx(2)


def test_without_staleness_even_a_model_that_swings_takes_whole_steps():
    strategy = plain(clients=1, quorum=1)
    state = strategy.init({KEY: np.zeros(1)})
    for delta in (1, -1, 1, -1, 1, -1, 3):
        state = step(strategy, state, (update(delta), 0))
    assert position(state) == 3


def test_the_steps_during_one_training_add_up_to_the_gain():
    strategy = plain(clients=41, quorum=4, sees_updates=False)
    state = steady(strategy, staleness=10)
    following = step(strategy, state, *[(update(1), 10)] * 4)
    assert position(following) - position(state) == pytest.approx(MAX_GAIN_UNSEEN / 10.75)


@pytest.mark.parametrize(("ways", "ahead"), [(4, 3 / 4), (1, 0), (0.5, 0), (-2, 1)])
def test_the_way_that_the_model_has_gone_since_the_base_is_not_gone_again(ways, ahead):
    strategy = plain(clients=41, quorum=4)
    state = steady(strategy, staleness=10, versions=500)
    speed = position(step(strategy, state, *[(update(1), 10)] * 4)) - position(state)
    delta = ways * 10 * speed
    following = step(strategy, state, *[(update(delta), 10)] * 4)
    expected = ahead * delta * MAX_GAIN / 10.75
    assert position(following) - position(state) == pytest.approx(expected, abs=1e-6)


def test_large_slow_clients_do_not_carry_the_model_beyond_the_optimum():
    strategy = Paced(clients=20, quorum=5, waiting=600)
    state = strategy.init({KEY: np.ones(1)})
    bases = [1.0]
    for version in range(30):
        arrivals = [(update(-bases[-1] / 2), 0)] * 5
        if version in (10, 13, 16):
            arrivals[0] = (update(-1, examples=400), version)
        state = step(strategy, state, *arrivals)
        bases.append(position(state))
    assert min(bases) > -0.1
    assert abs(bases[-1]) < 0.01


def test_a_fast_client_counts_fully_if_it_must_wait_for_its_next_turn():
    strategy = Paced(clients=41, quorum=4, waiting=100_000)
    held = strategy.accept(steady(strategy, staleness=10), update(1), 0)
    assert held["buffer/weight"] == pytest.approx(10, rel=0.001)


def test_a_buffer_that_the_deadline_closes_early_makes_a_shorter_step():
    strategy = plain(clients=41, quorum=4)
    state = steady(strategy, staleness=10)
    whole = position(step(strategy, state, *[(update(1), 10)] * 4)) - position(state)
    early = position(step(strategy, state, (update(1), 10))) - position(state)
    assert early == pytest.approx(whole / 4, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("staleness", "share"), [(0, 1 / 11), (10, 1), (43, 1), (439, 0.1)])
def test_frequent_and_very_old_updates_count_less(staleness, share):
    strategy = Paced(clients=41, quorum=4)
    state = steady(strategy, staleness=10, versions=500)
    held = strategy.accept(state, update(1), staleness)
    assert held["buffer/weight"] == pytest.approx(10 * share)


def test_one_very_old_update_does_not_slow_down_later_steps():
    strategy = Paced(clients=41, quorum=4)
    usual = [(update(1), 10)] * 4
    state = steady(strategy, 10)
    before = position(step(strategy, state, *usual)) - position(state)
    state = step(strategy, state, *usual[:3], (update(1), 100_000))
    assert position(step(strategy, state, *usual)) - position(state) > 0.9 * before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clients", "at_once", "quorum"),
    [(4, 4, 3), (20, 20, 3), (100, 100, 1), (1000, 1000, 200), (1000, 2, 3), (30, 10, 6)],
)
def test_it_reaches_the_optimum_with_any_number_of_clients_at_once(clients, at_once, quorum):
    strategy = Paced(clients, quorum)
    state = strategy.init({KEY: np.ones(1)})
    version, arrivals = 0, []
    training = deque([(0, 1.0)] * at_once)
    for _ in range(12 * max(at_once, quorum)):
        base_version, base = training.popleft()
        arrivals.append((update(-base), version - base_version))
        if len(arrivals) == quorum:
            state = step(strategy, state, *arrivals)
            version, arrivals = version + 1, []
        training.append((version, position(state)))
    assert abs(position(state)) < 0.05


def test_updates_without_examples_leave_the_model_as_it_is():
    strategy = Paced(clients=3, quorum=1)
    state = step(strategy, strategy.init({KEY: np.ones(1)}), (update(5, examples=0), 0))
    assert position(state) == 1


@pytest.mark.parametrize(("make", "copies"), [(plain, 0), (Paced, 1)])
def test_only_the_momentum_grows_with_a_tensor(make, copies):
    state = make(clients=3, quorum=1).init({KEY: np.zeros((1000, 1000), np.float32)})
    besides = sum(array.size for key, array in state.items() if not key.startswith("model/"))
    assert 0 < besides - copies * 1000**2 < 2 * WATCHED_VALUES


def test_the_state_hardly_grows_with_the_versions():
    state = steady(Paced(clients=3, quorum=1), staleness=2, versions=2000)
    assert sum(array.size for array in state.values()) < 60
