"""The clients of the default strategy start together, as long as waiting pays."""

import cProfile
import heapq
import pstats
import random
from collections import Counter
from itertools import count, pairwise
from math import inf

import numpy as np
import pytest

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import (
    Assign,
    CallAt,
    Finish,
    MakeVersion,
    Publish,
    ResumeState,
)
from fluffle.aggregator.strategies.base import model_of
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import ClientUpdate, Event, Experiment
from fluffle.schemas.messages import site_update_id
from tests.aggregator.all_orders import RUN

KEY = "trainable/0"
KINDS = pytest.mark.parametrize("has_sites", [False, True], ids=["pooled", "sites"])


class Run:
    """A whole run. A training goes a fifth of the way to its client's optimum."""

    def __init__(self, seconds, has_sites=False, examples=None, versions=30, gone=(), **keys):
        """gone: the clients that vanish in their third training."""
        self.seconds, self.gone = seconds, gone
        self.examples = examples or [10] * len(seconds)
        self.optima = np.random.default_rng(0).normal(1, 1, (len(seconds), 20))
        more = keys.pop("tables", {})
        sites = [f"s{number}" for number in range(len(seconds)) if has_sites]
        tables = {
            "experiment": {"versions": versions},
            "task": {"clients": 0 if has_sites else len(seconds)},
            "participation": {"residents": sites} if has_sites else {},
            "aggregation": keys,
            "evaluation": {"every_updates": 0},
        }
        self.experiment = experiment = Experiment.model_validate(tables | more)
        self.coordinator = Coordinator(experiment, make_strategy(experiment), RUN, ResumeState())
        self.idle = dict.fromkeys(sites, -1)
        self.coming, self.numbers, self.trainings = [], count(), Counter()
        #: The time and the base version of each training; each version's size and time.
        self.starts, self.sizes, self.made_at, self.published = [], [], [], []
        #: The client and the base version of each training.
        self.bases = []
        self.now, self.timer, self.status = 0.0, inf, None
        self.take(self.coordinator.start(0.0, {KEY: np.zeros(20)}))
        while self.status is None:
            assert self.now < 10**5, "the run does not end"
            self.next_event()

    def next_event(self):
        if not self.coming or self.timer < self.coming[0][0]:
            self.now = max(self.now, self.timer)  # an answer can shorten the timeout of open turns
            self.take(self.coordinator.on_timer(self.now))
            assert self.status or self.timer > self.now, "the timer comes for ever"
            return
        self.now, _, update = heapq.heappop(self.coming)
        if self.experiment.residents:
            self.idle[update.client] = update.base_version
        self.take(self.coordinator.on_update(update, None, self.now))

    def take(self, effects):
        for effect in effects:
            match effect:
                case MakeVersion() if effect.version:
                    self.sizes.append(len(self.coordinator.buffer.closed))
                    self.made_at.append(self.now)
                    self.weights = model_of(effect.state)[KEY]
                case Publish(model):
                    self.model = model
                    self.published.append(model.version)
                case Assign(turns):
                    for turn in turns:
                        assert turn.version == self.model.version
                        self.train(turn.client, turn.assignment_id, turn.turn)
                case CallAt(time):
                    self.timer = time
                case Finish(status):
                    self.status = status
        version = self.model.version
        for site in [site for site, base in self.idle.items() if base < version]:
            del self.idle[site]
            self.train(site, site_update_id(RUN.run_id, site, version, 0), 1)

    def train(self, client, update_id, turn):
        number = int(client.removeprefix("s"))
        self.trainings[number] += 1
        if self.model.final or (number in self.gone and self.trainings[number] > 2):
            return
        self.starts.append((self.now, self.model.version))
        self.bases.append((number, self.model.version))
        update = ClientUpdate(
            run=RUN,
            update_id=update_id,
            client=client,
            turn=turn,
            base_version=self.model.version,
            worker=client,
            sends="delta",
            examples=self.examples[number],
            tensors={KEY: 0.2 * (self.optima[number] - self.model.tensors[KEY])},
        )
        end = self.now + self.seconds[number]
        self.coordinator.on_work(client, end, self.examples[number])
        heapq.heappush(self.coming, (end, next(self.numbers), update))


@KINDS
@pytest.mark.parametrize("clients", [1, 2, 3, 4, 5, 10, 23, 100])
def test_equal_clients_train_in_whole_rounds_of_one_version(clients, has_sites):
    run = Run([1.0] * clients, has_sites, versions=8)
    assert set(Counter(run.starts).values()) == {clients}
    assert (run.sizes, run.published) == ([clients] * 8, [*range(9)])


@KINDS
@pytest.mark.parametrize("clients", [3, 6, 12])
def test_the_first_round_is_that_of_fedavg(clients, has_sites):
    examples = [10 + 3 * number for number in range(clients)]
    run = Run([1.0] * clients, has_sites, examples, versions=1)
    assert run.weights == pytest.approx(0.2 * np.average(run.optima, 0, examples))


@KINDS
@pytest.mark.parametrize(("last_s", "round_s"), [(1.05, 1.05), (3.0, 1.0), (50.0, 1.0)])
def test_a_round_waits_for_a_client_only_if_this_pays(has_sites, last_s, round_s):
    run = Run([1.0] * 9 + [last_s], has_sites, versions=60)
    times = sorted({at for at, _ in run.starts})
    assert np.median(np.diff(times)) == pytest.approx(round_s, abs=0.11)
    assert (run.trainings[9] == run.trainings[0]) == (round_s == last_s)


@pytest.mark.parametrize("seconds", [[1, 1, 10], [1, 1.3, 40], [1, 1, 10, 10]])
def test_too_few_fast_clients_for_a_quorum_train_no_version_twice(seconds):
    run = Run(seconds, versions=300)
    fast = sum(one < 10 for one in seconds)
    assert len(set(run.bases)) == len(run.bases)
    assert np.median(run.sizes) == fast
    assert run.weights == pytest.approx(run.optima.mean(0), abs=0.05)


@pytest.mark.parametrize(("seconds", "examples"), [([1, 5], [11, 10]), ([1, 5, 20], [30, 10, 10])])
def test_no_client_goes_on_alone_while_others_train(seconds, examples):
    run = Run(seconds, examples=examples)
    assert run.trainings[0] <= run.trainings.total() / 2


@KINDS
def test_a_large_client_falls_only_three_rounds_behind(has_sites):
    run = Run([1, 1, 10], has_sites)
    assert run.trainings[2] in range(7, 11)


@KINDS
def test_without_a_memory_all_clients_train_equally_often(has_sites):
    run = Run([1.0] * 7 + [3.0, 30.0], has_sites, versions=10, max_cache_mb=1e-6)
    assert set(run.sizes) == {9}


@pytest.mark.parametrize("keys", [{}, {"quorum": 3}], ids=str)
def test_slow_clients_get_as_many_turns_as_fast_ones(keys):
    tables = {"participation": {"concurrency": 5}}
    run = Run([1.0] * 16 + [4.0] * 4, versions=100, tables=tables, **keys)
    assert max(run.trainings.values()) - min(run.trainings.values()) <= 3


@pytest.mark.parametrize(
    ("transfer_s", "tables", "has_spares"),
    [(1.0, {}, True), (0.01, {}, False), (1.0, {"aggregation": {"max_staleness": 0}}, False)],
)
def test_on_slow_links_no_worker_rests_at_the_end_of_a_round(transfer_s, tables, has_spares):
    experiment = Experiment.model_validate({"task": {"clients": 12}} | tables)
    coordinator = Coordinator(experiment, make_strategy(experiment), RUN, ResumeState())
    coordinator.start(0.0, {KEY: np.zeros(20)})
    left, sizes = [], []
    for second in range(1, 49):
        for name in "abc":
            coordinator.on_worker(Event(run=RUN, kind="joined", worker=name, slots=1), second)
        turn = next(iter(coordinator.turns.open.values())).assignment
        update = ClientUpdate(
            run=RUN,
            update_id=turn.assignment_id,
            client=turn.client,
            turn=turn.turn,
            base_version=coordinator.version,
            worker="a",
            sends="delta",
            examples=10,
            train_s=3.0,
            upload_s=transfer_s,
            tensors={KEY: np.ones(20)},
        )
        if any(isinstance(one, MakeVersion) for one in coordinator.on_update(update, None, second)):
            sizes.append(len({one.client for one in coordinator.buffer.closed}))
        left.append(len(coordinator.turns.open))
    assert (min(left) > 3) == has_spares
    assert sizes == [12] * 4


def test_the_end_of_a_round_keeps_the_minimum_of_updates():
    assert set(Run([1, 1, 10], min_updates=3).sizes) == {3}


@KINDS
def test_a_round_waits_for_half_of_the_examples(has_sites):
    run = Run([1.0] * 5 + [4.0], has_sites, [10] * 5 + [100], versions=60)
    assert run.trainings[0] <= run.trainings[5] + 4


@KINDS
def test_a_slow_client_counts_by_its_examples(has_sites):
    examples = [10, 20, 10, 10, 30]
    run = Run([1.0, 1.0, 1.1, 2.0, 7.0], has_sites, examples, versions=300)
    assert run.weights == pytest.approx(np.average(run.optima, 0, examples), abs=0.01)


@KINDS
def test_nobody_waits_long_for_a_majority_that_has_vanished(has_sites):
    run = Run([20.0] * 10, has_sites, versions=40, gone=range(7))
    waits = [later - at for at, later in pairwise(run.made_at)]
    assert max(waits) <= 3 * 20.1
    assert np.median(waits[-20:]) <= 3 * 20.1 if not has_sites else max(waits[-20:]) <= 20.1


@KINDS
def test_a_set_deadline_holds_also_for_the_half_of_the_examples(has_sites):
    run = Run([1.0] * 4 + [100.0], has_sites, [10] * 4 + [500], versions=200, deadline_s=5.0)
    assert max(later - at for at, later in pairwise(run.made_at)) <= 5 + 1.1


@pytest.mark.parametrize("seed", range(60))
def test_a_random_run_ends_and_keeps_a_set_quorum(seed):
    rng = random.Random(seed)
    clients = rng.randint(1, 14)
    spread = rng.choice([0, 0.2, 1.5])
    seconds = [rng.choice([0.01, 300]) * rng.lognormvariate(0, spread)] * clients
    seconds = [one * rng.lognormvariate(0, spread) for one in seconds]
    examples = [round(10 * rng.lognormvariate(1, 1)) + 1 for _ in seconds]
    has_sites = rng.random() < 0.5
    keys = rng.choice([{}, {"quorum": rng.randint(1, clients)}])
    gone = () if keys else rng.sample(range(clients), rng.randrange(clients))
    run = Run([min(one, 1000) for one in seconds], has_sites, examples, 12, gone, **keys)
    assert (run.status, run.published[-1]) == ("finished", 12)
    assert run.published == sorted(run.published)
    if keys:  # a version is larger only if it has waited for clients that are far behind
        assert min(run.sizes) == keys["quorum"]


@pytest.mark.slow
def test_the_work_of_a_round_grows_about_like_its_clients():
    def calls(clients):
        rng = random.Random(0)
        with cProfile.Profile() as profile:
            Run([abs(rng.gauss(0, 10)) for _ in range(clients)], versions=2)
        entries = pstats.Stats(profile).stats.items()
        return sum(found[0] for (file, *_), found in entries if "coordinator" in file)

    assert calls(2000) < 6 * calls(500)
