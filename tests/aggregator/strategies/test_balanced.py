"""The default strategy, on least-squares problems whose optimum is known."""

import heapq
from types import SimpleNamespace

import numpy as np
import pytest

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.strategies.arithmetic.state_operations import entry_of
from fluffle.aggregator.strategies.base import model_of, unwrap_strategy
from fluffle.aggregator.strategies.methods.balanced.cache_entries import SAMPLE_BYTES, last_deltas
from fluffle.aggregator.strategies.methods.balanced.strategy import (
    MAX_CLIENTS,
    Balanced,
    has_delta_cache,
    memory_note,
    without_sites,
)
from fluffle.aggregator.strategies.methods.paced import Paced
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.aggregator.verify.replay import replay
from fluffle.base.sizes import MB
from fluffle.schemas import Experiment, transforms
from fluffle.schemas.tensors import spec
from tests.aggregator.scripted_sites import SiteFederation

KEY = "trainable/0"
FEATURES = 5


def balanced(clients, max_cache_bytes=MB):
    """With 0 clients, it remembers nothing."""
    return Balanced(clients, max_cache_bytes, is_split=True)


def update(client, delta, examples=10, loss=None):
    tensors = {KEY: np.atleast_1d(np.asarray(delta, float))}
    metrics = {} if loss is None else {"loss": float(loss)}
    return SimpleNamespace(client=client, examples=examples, tensors=tensors, metrics=metrics)


def step(strategy, state, *updates, staleness=0):
    state = dict(state)
    for one in updates:
        state = strategy.accept(state, one, staleness)
    return strategy.step(state)


def weights(state):
    return model_of(state)[KEY]


class Site:
    """Its data follow a line of its own. A training is one step of gradient descent, so FedAvg
    ends exactly at the optimum of the pooled data.
    """

    def __init__(self, number, examples, seconds):
        rng = np.random.default_rng(number)
        self.name = f"site-{number}"
        self.seconds = seconds
        self.x = rng.normal(size=(examples, FEATURES)) * rng.uniform(0.5, 1.5, FEATURES)
        self.y = self.x @ rng.normal(1, 2, FEATURES) + rng.normal(size=examples)
        self.silent_from = np.inf

    def delta(self, w):
        return -0.2 * self.x.T @ (self.x @ w - self.y) / len(self.y)

    def update(self, w):
        """The loss is the delta's squared length, which also fits if a test replaces ``delta``."""
        delta = self.delta(w)
        return update(self.name, delta, len(self.y), delta @ delta)


def optimum(sites):
    x = np.vstack([site.x for site in sites])
    return np.linalg.lstsq(x, np.concatenate([site.y for site in sites]))[0]


def path(strategy, sites, seconds, spoil=lambda site, now, delta: delta, features=FEATURES):
    """Returns the weights of all versions of a run with a quorum of 3."""
    state = strategy.init({KEY: np.zeros(features)})
    versions = [weights(state)]
    trainings = [(site.seconds, number, 0) for number, site in enumerate(sites)]
    heapq.heapify(trainings)
    buffered = 0
    while trainings[0][0] < seconds:
        now, number, base = heapq.heappop(trainings)
        site = sites[number]
        if now >= site.silent_from:
            continue
        sent = site.update(versions[base])
        sent.tensors[KEY] = spoil(site, now, sent.tensors[KEY])
        state = strategy.accept(state, sent, len(versions) - 1 - base)
        buffered += 1
        if buffered % 3 == 0:
            state = strategy.step(state)
            versions.append(weights(state))
        heapq.heappush(trainings, (now + site.seconds, number, len(versions) - 1))
    return np.array(versions)


def distance(a, b):
    return np.linalg.norm(a - b, axis=-1)


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(40, 60, 100, 800), (800, 100, 60, 40)], ids=str)
def test_the_model_ends_at_the_pooled_optimum_when_speeds_differ_a_hundredfold(sizes):
    sites = [Site(k, n, t) for k, (n, t) in enumerate(zip(sizes, (1, 7, 30, 100), strict=True))]
    best = optimum(sites)
    assert distance(path(balanced(4), sites, 12000)[-1], best) < 1e-3 * np.linalg.norm(best)
    if sizes[-1] == max(sizes):
        assert distance(path(Paced(4, 3), sites, 6000)[-1], best) > 0.1 * np.linalg.norm(best)


@pytest.mark.slow
def test_a_silent_site_keeps_its_weight_for_a_while_and_is_then_forgotten():
    sites = [Site(0, 50, 1), Site(1, 50, 2), Site(2, 50, 3), Site(3, 500, 10)]
    sites[-1].silent_from = 1000
    assert distance(path(balanced(4), sites, 1060)[-1], optimum(sites)) < 0.02
    assert distance(path(balanced(4), sites, 1400)[-1], optimum(sites[:-1])) < 0.02


@pytest.mark.slow
@pytest.mark.parametrize("clients", [4, 6, 15, 40])
@pytest.mark.parametrize("part", [0.3, 1.0, 1.5])
def test_the_step_is_stable_on_a_quadratic_with_equal_delays(clients, part):
    """The clients' optima lie far apart, so no delta is ever used up, and a_i cannot help."""
    optima = np.random.default_rng(0).normal(0, 100, (clients, FEATURES))
    optima += 1 - optima.mean(0)
    sites = [Site(number, 10, 1) for number in range(clients)]
    for site, own in zip(sites, optima, strict=True):
        site.delta = lambda w, own=own: part * (own - w)
    errors = distance(path(balanced(clients), sites, 60), 1)
    assert errors[-clients:].max() < 0.05 * errors.max()


@pytest.mark.slow
@pytest.mark.parametrize("clients", [20, 30, 60])
@pytest.mark.parametrize("part", [0.3, 1.2])
def test_the_step_is_stable_if_clients_wait_for_their_turns(clients, part):
    rng = np.random.default_rng(0)
    optima = rng.normal(1000, 10, (clients, FEATURES))
    strategy = balanced(0)
    state = strategy.init({KEY: np.zeros(FEATURES)})
    versions = [weights(state)]
    for version in range(300):
        staleness = min(version, 4)
        chosen = rng.choice(clients, 3, replace=False)
        sent = [update(str(c), part * (optima[c] - versions[-1 - staleness])) for c in chosen]
        state = step(strategy, state, *sent, staleness=staleness)
        versions.append(weights(state))
    errors = distance(np.array(versions), optima.mean(0))
    assert errors[-20:].max() < 0.05 * errors.max()


@pytest.mark.slow
@pytest.mark.parametrize("bad", range(4))
@pytest.mark.parametrize("length", [20, 1000])
def test_one_bad_update_does_no_more_harm_than_in_a_round(bad, length):
    sites = [Site(0, 50, 1), Site(1, 80, 3), Site(2, 300, 10), Site(3, 30, 40)]
    spoiled = []

    def spoil(site, now, delta):
        if site is sites[bad] and now > 600 and not spoiled:
            spoiled.append(now)
            return np.full(FEATURES, length / FEATURES**0.5)
        return delta

    errors = distance(path(balanced(4), sites, 1400, spoil), optimum(sites))
    in_a_round = length * len(sites[bad].y) / sum(len(site.y) for site in sites)
    assert 0.02 * in_a_round < errors[len(errors) // 3 :].max() < 1.05 * in_a_round
    assert errors[-1] < 0.01 * in_a_round


TOP = {"kind": "top_k", "share": 0.02}
RANDOM = {"kind": "random_k", "share": 0.1, "error_feedback": False}
ONE_BIT = {"kind": "quantise", "bits": 1}


def compressing(compression, **aggregation):
    tables = {"task": {"clients": 10}, "devices": {"seconds_per_example": 1.0}}
    return Experiment.model_validate(tables | {"update": [compression], "aggregation": aggregation})


def path_in_rounds(strategy, sites, rounds, features):
    """Returns the weights after each round of equally fast sites."""
    state = strategy.init({KEY: np.zeros(features)})
    versions = [weights(state)]
    for _ in range(rounds):
        sent = [site.update(versions[-1]) for site in sites]
        state = step(strategy, state, *sent)
        versions.append(weights(state))
    return np.array(versions)


def noisy_path(strategy, seed, stiffness, valley_end):
    """Returns 80 rounds along a flat valley, across which each round's clients have another
    optimum. A training goes the part ``stiffness`` of the way to it.
    """
    rng = np.random.default_rng(seed)
    parts, best = np.array([0.002] + [stiffness] * 3), np.array([-valley_end, 0, 0, 0])

    def trained(w):
        way = best + rng.normal(size=4) * [0, 1, 1, 1] - w
        return update("a", parts * way, loss=parts @ way**2)

    site = SimpleNamespace(update=trained)
    return path_in_rounds(strategy, [site], 80, 4)


def test_noise_does_not_stop_the_momentum_in_a_long_valley():
    ends = [noisy_path(Balanced(0), seed, 0.1, 50)[-1, 0] * -1 for seed in range(10)]
    assert np.median(ends) > 3 * 50 * (1 - 0.998**80)  # three times FedAvg's way


def test_a_valley_does_not_make_the_momentum_amplify_strong_noise():
    paths = [noisy_path(Balanced(0), seed, 0.9, 300)[40:, 1:] for seed in range(10)]
    assert np.std(paths) < 1.3 * (0.9 / 1.1) ** 0.5  # FedAvg's deviation


def errors_with(compression, part, rounds=30, features=400, **aggregation):
    """Returns the distances to the optimum that the default and rounds have after the same time,
    as shares of the first distance. A training goes this part of the way to the client's optimum.
    """
    experiment = compressing(compression, **aggregation)
    steps = experiment.update_steps
    rng = np.random.default_rng(0)
    optima = rng.normal(0, 2, features) + rng.normal(0, 1, (10, features))

    def site(number):
        def trained(w):
            exact = {KEY: part * (optima[number] - w)}
            sent, made.kept = transforms.apply(steps, exact, transforms.Draws(rng, rng), made.kept)
            delta = transforms.restore(steps, sent, spec(exact))[KEY]
            return update(made.name, delta, loss=distance(optima[number], w) ** 2)

        made = Site(number, 10, 1)
        made.update, made.kept = trained, {}
        return made

    strategy, sites = make_strategy(experiment), [*map(site, range(10))]
    if aggregation:
        ours = path(strategy, sites, rounds + 1, features=features)
    else:
        ours = path_in_rounds(strategy, sites, rounds, features)
    theirs = np.zeros(features)
    sites = [*map(site, range(10))]
    for _ in range(rounds):
        theirs += np.mean([one.update(theirs).tensors[KEY] for one in sites], 0)
    best = optima.mean(0)
    return distance(np.array([ours[-1], theirs]), best) / np.linalg.norm(best)


@pytest.mark.parametrize("compression", [TOP, RANDOM, ONE_BIT], ids=lambda step: step["kind"])
@pytest.mark.parametrize("keys", [{}, {"quorum": 3}], ids=str)
def test_with_compression_the_model_gets_as_far_as_in_rounds(compression, keys):
    ours, theirs = errors_with(compression, part=0.02, **keys)
    assert 1 - ours > 0.95 * (1 - theirs)


@pytest.mark.parametrize("compression", [TOP | {"share": 0.5}, RANDOM], ids=["top", "random"])
@pytest.mark.parametrize("keys", [{}, {"quorum": 3}], ids=str)
def test_with_compression_long_trainings_do_not_make_the_model_swing(compression, keys):
    ours, theirs = errors_with(compression, part=0.8, **keys)
    assert ours < 2 * theirs


@pytest.mark.parametrize(("examples", "is_remembered"), [(1000, True), (10, False)])
def test_a_first_delta_may_be_as_much_longer_as_its_client_is_larger(examples, is_remembered):
    strategy = balanced(3)
    updates = update("a", 1), update("b", 1), update("large", 100, examples)
    state = step(strategy, strategy.init({KEY: np.zeros(1)}), *updates)
    assert bool(last_deltas(state)[entry_of("large")].tensors) == is_remembered


@pytest.mark.parametrize("remembered", [0, 2])
@pytest.mark.parametrize("rate", [1.0, 0.5])
def test_steps_that_turn_back_are_those_of_fedavg(remembered, rate):
    strategy = Balanced(remembered, rate=rate)
    state = strategy.init({KEY: np.zeros(1)})
    expected = 0.0
    for loss, (first, second) in enumerate([(-1, -5), (2, -3), (-4, 7), (1, 1), (-3, 1), (2, 2)]):
        state = step(strategy, state, update("a", first, 30, -loss), update("b", second, 10, -loss))
        expected += rate * (0.75 * first + 0.25 * second)
        assert weights(state) == pytest.approx([expected])


@pytest.mark.parametrize("remembered", [0, 12])
def test_a_quorum_changes_no_model_with_which_a_round_ends(remembered):
    sites = [Site(number, 20 + 5 * number, 1) for number in range(12)]
    whole, split = Balanced(remembered), Balanced(remembered, is_split=True)
    states = [strategy.init({KEY: np.zeros(FEATURES)}) for strategy in (whole, split)]
    for _ in range(8):
        sent = [site.update(weights(states[0])) for site in sites]
        states[0] = step(whole, states[0], *sent)
        for number in range(4):
            states[1] = step(split, states[1], *sent[number::4], staleness=number)
        assert weights(states[1]) == pytest.approx(weights(states[0]))


@pytest.mark.parametrize("remembered", [0, 10])
def test_a_small_quorum_on_two_slots_does_not_make_the_model_swing(remembered):
    """The clients train one after the other, each from about the newest version."""
    sites = [Site(number, 50, 1) for number in range(10)]
    strategy = balanced(remembered)
    state = strategy.init({KEY: np.zeros(FEATURES)})
    versions = [weights(state)]
    for turn in range(600):
        site, base = sites[turn % 10], max(0, turn - 2) // 3
        sent = site.update(versions[base])
        state = strategy.accept(state, sent, len(versions) - 1 - base)
        if turn % 3 == 2:
            state = strategy.step(state)
            versions.append(weights(state))
    alone = np.mean([distance(optimum([site]), optimum(sites)) for site in sites])
    errors = distance(np.array(versions[-50:]), optimum(sites))
    assert errors.max() < (0.01 if remembered else 0.3) * alone


def test_equal_deltas_get_momentum_but_noise_hardly_any():
    rng = np.random.default_rng(0)
    strategy = Balanced(0)
    ends = []
    # A slope, and a plateau on which deltas and losses are only noise
    for slope, noise in ((1, 0), (0, 1)):
        state = strategy.init({KEY: np.zeros(1000)})
        for _ in range(100):
            loss = rng.normal(slope * weights(state).sum(), noise)
            state = step(strategy, state, update("a", rng.normal(-slope, noise, 1000), loss=loss))
        ends.append(np.sqrt(np.mean(weights(state) ** 2)))
    assert 5 * 100 < ends[0] < 10 * 100
    assert ends[1] < 1.5 * 100**0.5


def after_equal_deltas(strategy, losses, delta=-1.0):
    """Returns the weight as a multiple of FedAvg's."""
    state = strategy.init({KEY: np.zeros(1)})
    for loss in losses:
        state = step(strategy, state, update("a", delta, loss=loss))
    return weights(state).item() / (delta * len(losses))


@pytest.mark.parametrize("remembered", [0, 1])
@pytest.mark.parametrize("loss", [None, 1.0, np.nan, np.inf, 1e308])
def test_without_a_falling_loss_the_step_is_that_of_fedavg(remembered, loss):
    assert after_equal_deltas(Balanced(remembered), [loss] * 20) == 1
    assert after_equal_deltas(Balanced(remembered), range(20)) == 1
    assert after_equal_deltas(Balanced(remembered), range(0, -20, -1)) > 2


def test_the_first_rounds_get_far_ahead_unless_the_loss_changes_steeply():
    assert after_equal_deltas(Balanced(0), 0.95 ** np.arange(8)) > 2.5
    assert after_equal_deltas(Balanced(0), 0.3 ** np.arange(8)) < 1.1
    assert after_equal_deltas(Balanced(0), -(3.0 ** np.arange(8))) < 1.2


def test_after_a_bad_round_the_momentum_rises_slowly():
    assert 1.2 < after_equal_deltas(Balanced(0), [1.0, *0.95 ** np.arange(8)]) < 1.7


def test_an_array_without_negative_values_gets_no_momentum():
    assert after_equal_deltas(Balanced(0), range(0, -20, -1), delta=1.0) == 1


def test_the_momentum_returns_after_new_data_have_raised_the_loss():
    before, after = [*np.linspace(1, 0, 30)], [*np.linspace(9, 5, 300)]
    assert after_equal_deltas(Balanced(0), before + after) > 4


@pytest.mark.parametrize(
    "tables",
    [
        {"privacy": {"clip_norm": 10.0, "noise_multiplier": 1e-9}},
        {"dp_sgd": {"clip_norm": 1.0, "epsilon": 1.0}},
    ],
    ids=["privacy", "dp_sgd"],
)
def test_a_private_model_does_not_depend_on_the_losses(tables):
    strategy = unwrap_strategy(make_strategy(Experiment.model_validate(tables)))
    assert after_equal_deltas(strategy, range(0, -20, -1)) == 1


def test_a_withdrawn_site_leaves_nothing_in_the_momentum():
    strategy = Balanced(2)
    state = strategy.init({KEY: np.zeros(1)})
    for number in range(10):
        state = step(strategy, state, update("a", -1, loss=-number), update("b", -1, loss=-number))
    following = step(strategy, without_sites(state, ["b"]), update("a", -1, loss=-10))
    assert weights(following) - weights(state) == pytest.approx([-1])


def test_two_updates_of_a_client_in_one_buffer_count_as_their_mean():
    strategy = balanced(2)
    state = strategy.init({KEY: np.zeros(1)})
    state = step(strategy, state, update("a", 1), update("a", 3), update("b", 4))
    assert weights(state) == pytest.approx([3])


def test_a_site_that_has_left_pulls_in_no_further_version():
    strategy = balanced(2)
    state = step(strategy, strategy.init({KEY: np.zeros(1)}), update("a", -1), update("b", 1))
    buffered = strategy.accept(dict(state), update("b", 1), 0)
    assert weights(strategy.step(without_sites(buffered, ["b"]))) == pytest.approx([-1])
    assert weights(strategy.step(without_sites(buffered, ["a", "b"]))) == pytest.approx([0])
    following = step(strategy, without_sites(state, ["b"]), update("a", -1))
    assert weights(following) == pytest.approx([-1])
    assert sum(bool(last.tensors) for last in last_deltas(following).values()) == 1


def test_sites_that_join_do_not_exceed_the_limit_of_memory():
    strategy = balanced(2, max_cache_bytes=2 * (SAMPLE_BYTES + 8))
    state = strategy.init({KEY: np.zeros(1)})
    state = step(strategy, state, *[update(str(n), 1, examples=n) for n in (5, 9, 2, 7)])
    assert [name for name, last in last_deltas(state).items() if last.tensors] == ["7", "9"]


@pytest.mark.parametrize(
    ("tables", "remembers"),
    [
        ({}, True),
        ({"task": {"clients": MAX_CLIENTS + 1}}, False),
        ({"participation": {"concurrency": 9}}, False),
        ({"aggregation": {"max_cache_mb": 0.01}}, False),
    ],
    ids=str,
)
def test_only_a_lack_of_room_for_the_last_updates_gets_a_line(tables, remembers):
    strategy = make_strategy(Experiment.model_validate(tables))
    state = strategy.init({KEY: np.zeros(1)})
    assert has_delta_cache(state) == remembers
    assert bool(memory_note(strategy, state)) == ("aggregation" in tables)


def with_mean(client, mean, examples, delta=0):
    one = update(client, delta, examples)
    one.tensors["non_trainable/0"] = np.array([mean], np.float32)
    return one


def test_statistics_are_averaged_by_examples_also_with_clients_outside_the_buffer():
    strategy = balanced(2)
    state = strategy.init({KEY: np.zeros(1), "non_trainable/0": np.zeros(1, np.float32)})
    state = step(strategy, state, with_mean("slow", 10, 90), with_mean("fast", 0, 10))
    state = step(strategy, state, with_mean("fast", 20, 10))
    assert model_of(state)["non_trainable/0"] == pytest.approx([11])


@pytest.mark.parametrize("is_in_buffer", [False, True], ids=["remembered", "very stale"])
def test_statistics_of_long_gone_weights_do_not_count(is_in_buffer):
    strategy = balanced(2)
    state = strategy.init({KEY: np.zeros(1), "non_trainable/0": np.zeros(1, np.float32)})
    old, new = with_mean("slow", 100, 10, delta=1), with_mean("fast", 10, 10, delta=1)
    state = step(strategy, state, new) if is_in_buffer else step(strategy, state, old, new)
    for _ in range(40):
        state = step(strategy, state, new)
    if is_in_buffer:
        state = step(strategy, strategy.accept(dict(state), old, 41), new)
    assert model_of(state)["non_trainable/0"] == pytest.approx([10], abs=0.01)


def test_a_model_whose_statistics_move_never_gets_a_momentum():
    strategy = Balanced(1)
    state = strategy.init({KEY: np.zeros(1), "non_trainable/0": np.zeros(1, np.float32)})
    for number in range(1, 16):
        one = with_mean("a", number, 10, delta=-1)
        one.metrics = {"loss": 100.0 - number}
        state = step(strategy, state, one)
        assert weights(state) == [-number]


def test_statistics_stay_if_all_belong_to_other_weights():
    strategy = balanced(2)
    state = strategy.init({KEY: np.zeros(1), "non_trainable/0": np.zeros(1, np.float32)})
    state = step(strategy, state, with_mean("a", 7, 10, delta=1))
    state = step(strategy, state, with_mean("a", 7, 10, delta=1))
    state = step(strategy, state, with_mean("a", 100, 10, delta=0), staleness=2)
    assert model_of(state)["non_trainable/0"] == [7]


def test_a_removed_site_is_forgotten_after_a_restart_and_in_a_replay(tmp_path):
    aggregation = {"quorum": 2, "keep_updates": True}
    run = SiteFederation(tmp_path, ["a", "b", "gone"], aggregation=aggregation)
    for site in ("a", "gone", "b", "gone", "a"):
        run.train(site)
    run.service.leader.pause()
    run.die()
    run = SiteFederation(tmp_path, ["a", "b", "new"], aggregation=aggregation)
    run.die()
    run.start()
    run.train("b")
    remembered = last_deltas(run.coordinator.buffer.state)
    assert [bool(remembered[entry_of(s)].tensors) for s in ("a", "b", "gone")] == [
        True,
        True,
        False,
    ]
    run.train("new")
    run.train("a")
    run.die()
    with open_ledger(tmp_path) as ledger:
        replayed = replay(ledger)
    assert (replayed.versions, replayed.problem) == (4, None)
