"""Turns that have timed out or have failed go to other workers."""

from collections import Counter

import pytest

from fluffle.aggregator.coordinator import turn as turn_rules
from fluffle.aggregator.coordinator import workers
from fluffle.aggregator.coordinator.effects import (
    Assign,
    BlameWorker,
    NoteSpeculation,
    RecordFailure,
)
from fluffle.schemas import ClientFailed
from fluffle.schemas.wire.worker_news import MAX_ENTRIES, WorkerNews, worker_key
from tests.aggregator.all_orders import RUN
from tests.aggregator.all_orders_of_workers import (
    CLIENTS,
    FLEETS,
    ROUNDS,
    SETTINGS,
    Worker,
    World,
    cases,
    explore,
)


def depths(setting, fleet):
    is_usual = setting in ("rounds", "asynchronous") and fleet != "healthy"
    yield setting, fleet, 1
    yield pytest.param(
        setting, fleet, 2, marks=pytest.mark.slow if is_usual else pytest.mark.nightly
    )
    yield pytest.param(setting, fleet, 3, marks=pytest.mark.nightly)


@pytest.mark.parametrize(
    ("setting", "fleet", "depth"), [row for case in cases() for row in depths(*case)]
)
def test_in_all_orders_no_round_lacks_a_client_that_a_worker_can_train(setting, fleet, depth):
    assert explore(SETTINGS[setting], FLEETS[fleet], depth) > 2**depth


@pytest.mark.parametrize(
    ("module", "name", "fleet", "fault"),
    [
        (turn_rules, "MAX_RETRIES", "healthy", "a round lacks a client"),
        (workers, "BROKEN_AFTER_CLIENTS", "one is broken", "a client is blamed"),
    ],
)
def test_the_oracle_notices_a_missing_rule(monkeypatch, module, name, fleet, fault):
    monkeypatch.setattr(module, name, 0)
    with pytest.raises(AssertionError, match=fault):
        explore(ROUNDS, FLEETS[fleet], 1)


class Timed(World):
    """A world in which each training has a known length."""

    def __init__(self, tables, fleet, seconds=lambda worker, client: 4.0):
        self.seconds = seconds
        self.effects = []
        self.made_at = [0.0]
        super().__init__(tables, fleet)

    def take(self, effects):
        self.effects += effects
        super().take(effects)
        self.made_at += [self.now] * (self.version + 1 - len(self.made_at))

    def play(self, versions, until=3000.0):
        """Returns how long each of these further versions has taken."""
        first = self.version
        while self.version < first + versions and self.now < until:
            while takers := self.takers():
                self.give(min(takers, key=lambda one: one.began), *self.queue.popleft())
            self.let_pass(0.5)
            for worker in self.alive:
                turn = worker.turn
                if turn and turn.turn in self.finished_turns:
                    worker.turn = None
                elif turn and self.now >= worker.began + self.seconds(worker.name, turn.client):
                    self.end_training(worker)
                    if worker.uploads:
                        self.deliver(worker)
        return [
            b - a for a, b in zip(self.made_at[first:], self.made_at[first + 1 :], strict=False)
        ]

    def all_of(self, kind):
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def copied(self):
        copies = (effect.assignments for effect in self.all_of(Assign) if effect.needs_other_worker)
        return Counter(turn.client for turns in copies for turn in turns)


HEALTHY = (CLIENTS,) * 3
BUFFERED = {"aggregation": {"strategy": "fedbuff", "quorum": 3}}


def one_slow_machine(worker, client):
    return 60.0 if worker == "w2" else 4.0


def test_a_round_does_not_wait_for_a_slow_machine():
    assert max(Timed(ROUNDS, HEALTHY, one_slow_machine).play(6)) <= 2 * 4 + 4 + 1


@pytest.mark.parametrize("slow_s", [12.0, 60.0])
def test_a_machine_that_is_known_to_be_slow_is_raced_at_once(slow_s):
    world = Timed(ROUNDS, HEALTHY, lambda worker, _: slow_s if worker == "w2" else 4.0)
    world.play(4)
    assert max(world.play(10)) <= 2 * 4 + 1


def test_a_machine_is_not_raced_if_the_copy_would_lose_or_it_is_fast_again():
    slow_s = 7.0
    world = Timed(ROUNDS, HEALTHY, lambda worker, _: slow_s if worker == "w2" else 4.0)
    world.play(10)
    assert not world.copied()
    slow_s = 60.0
    world.play(5)
    slow_s = 4.0
    world.play(2)
    before = world.copied()
    world.play(10)
    assert world.copied() == before


def test_a_client_that_only_a_slow_machine_has_trained_is_tried_on_the_other():
    world = Timed(ROUNDS, HEALTHY[:2], lambda worker, _: 60.0 if worker == "w1" else 4.0)
    first, *later = world.play(6)
    assert first == 60
    assert max(later) <= 2 * 4 + 2 * 4 + 1


@pytest.mark.parametrize("after_s", [0.5, 3.0], ids=["before its report", "after it"])
def test_a_round_does_not_wait_for_a_machine_that_has_vanished(after_s):
    world = Timed(ROUNDS, HEALTHY)
    world.play(2)
    world.play(1, until=world.now + after_s)
    world.happen(0, "vanishes")
    assert world.play(1)[0] <= 2 * 4 + 4 + 1


@pytest.mark.parametrize("size", [2, 3])
def test_the_client_of_a_vanished_machine_trains_on_although_no_worker_is_idle(size):
    world = Timed({}, (CLIENTS,) * size, lambda *_: 20.0)
    world.play(1, until=10.0)
    lost = world.workers[0].turn
    world.happen(0, "vanishes")
    world.play(10, until=55.0 + 10 * (size == 2))
    assert lost.assignment_id in world.counted
    assert world.copied() == {lost.client: 1}
    assert world.all_of(NoteSpeculation) == [NoteSpeculation("w0", lost.client, is_missing=True)]


def test_a_leader_that_was_busy_takes_no_worker_for_missing():
    world = Timed(ROUNDS, HEALTHY, lambda *_: 100.0)
    world.play(1, until=10.0)
    world.now += 30
    world.take(world.coordinator.on_timer(world.now))
    world.play(1)
    assert not world.copied()


def test_a_healthy_fleet_repeats_nothing():
    for tables in (ROUNDS, {}):
        for size in (2, 3, 5):
            world = Timed(tables, (CLIENTS,) * size)
            world.play(10)
            assert not world.copied()


def test_a_large_client_is_repeated_only_until_its_time_is_known():
    world = Timed(ROUNDS, HEALTHY, lambda _, client: 40.0 if client == "2" else 4.0)
    assert max(world.play(8)) <= 41
    assert world.copied() == {"2": 1}


@pytest.mark.parametrize(
    "tables",
    [
        {"devices": {"delay": "constant", "delay_s": 1.0}},
        {"update": [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 1.0}]},
        {"dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0, "trainings": 100}},
    ],
    ids=["devices", "noise", "dp_sgd"],
)
def test_simulated_devices_and_noisy_trainings_are_not_repeated(tables):
    world = Timed(ROUNDS | tables, HEALTHY, one_slow_machine)
    assert world.play(2) == [60] * 2
    assert not world.copied()


@pytest.mark.parametrize(("size", "most"), [(2, 1), (6, 2)])
def test_a_client_that_hangs_occupies_neither_the_last_slot_nor_a_third(size, most):
    world = Timed(ROUNDS, (CLIENTS,) * size, lambda _, client: 1e9 if client == "2" else 4.0)
    world.play(1, until=500.0)
    assert sum(worker.turn is not None for worker in world.workers) == most


def test_a_failing_worker_rests_ever_longer_and_returns_when_it_is_repaired():
    world = Timed(ROUNDS, (CLIENTS, CLIENTS, ""))
    world.play(150)
    blames = world.all_of(BlameWorker)
    assert {(blame.worker, blame.error) for blame in blames} == {("w2", "no memory")}
    assert [blame.backoff_s for blame in blames if blame.backoff_s][:6] == [2, 4, 30, 120, 600, 600]
    assert not world.all_of(RecordFailure)
    world.workers[2].can_train = CLIENTS
    assert world.play(100)[-1] == 4


def test_nobody_rests_if_no_other_worker_is_left():
    world = Timed(ROUNDS, (CLIENTS, ""))
    world.play(20)
    assert world.coordinator.news_for_workers(world.now).backoffs
    world.workers[1].can_train = CLIENTS
    world.happen(0, "vanishes")
    assert not world.coordinator.news_for_workers(world.now + 100).backoffs


def test_a_bad_client_is_tried_on_many_workers_at_once_and_in_one_version_only():
    world = Timed(ROUNDS, ("01",) * 32)
    first, *later = world.play(4)
    assert first <= 8 * 4
    assert later == [4] * 3
    assert len({effect.failure.update_id for effect in world.all_of(RecordFailure)}) == 4
    assert not world.all_of(BlameWorker)


def test_a_worker_that_joins_trains_the_client_that_has_failed_on_the_others():
    world = Timed(ROUNDS, ("01", "01"))
    world.play(2)
    world.workers.append(Worker("w2", CLIENTS))
    world.report(world.workers[2])
    assert len(world.play(3)) == 3  # the oracle checks that these rounds are complete


def test_after_a_restart_no_client_is_blamed_before_the_workers_have_joined_again():
    world = Timed(ROUNDS, ())
    world.coordinator.expect_workers(["w0", "w1"], 0.0)
    ids = {"update_id": "run:99:1", "client": "1", "turn": 99, "base_version": 0, "worker": "w0"}
    earlier = ClientFailed(run=RUN.model_copy(update={"epoch": 0}), **ids, reason="no memory")
    world.take(world.coordinator.on_update(earlier, None, 0.0))
    world.seconds = lambda *_: 0.5
    for worker in Worker("w0", ""), Worker("w1", CLIENTS):
        world.workers.append(worker)
        world.report(worker)
        world.play(1, until=world.now + 5)
    assert world.version == 1
    assert not world.all_of(RecordFailure)


def test_a_run_ends_if_all_trainings_fail_on_all_workers():
    with pytest.raises(AssertionError, match="trainings failed in a row: no memory"):
        Timed(ROUNDS, ("",) * 5).play(1, until=100.0)


@pytest.mark.parametrize(
    ("tables", "size", "expected"),
    [
        (BUFFERED, 2, True),
        (BUFFERED, 3, False),
        ({}, 2, False),
        (ROUNDS, 2, False),
        ({"aggregation": {"strategy": "fedbuff", "quorum": 3, "max_staleness": 1}}, 2, False),
        (BUFFERED | {"participation": {"pause_s": [0.0, 1.0]}}, 2, False),
    ],
)
def test_workers_fetch_ahead_only_while_turns_wait_for_slots(tables, size, expected):
    world = World(tables, (CLIENTS,) * size)
    assert world.coordinator.news_for_workers(0.0).prefetch is expected


def test_the_most_news_fit_into_headers_and_other_headers_give_none():
    backoffs = {worker_key(f"w{n}"): 86_400 for n in range(MAX_ENTRIES)}
    news = WorkerNews([2**53] * MAX_ENTRIES, backoffs, prefetch=True)
    assert max(len(str(value)) for value in news.headers().values()) <= 512
    assert WorkerNews.of(news.headers()) == news
    assert WorkerNews.of({"finished_turns": "x ² 1e", "resting": 7}) == WorkerNews([])
