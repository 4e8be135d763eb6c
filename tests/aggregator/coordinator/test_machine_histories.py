"""Machines may cost time, but never change a result."""

from collections import Counter

import pytest

from fluffle.aggregator.coordinator.blame import MAX_CRASHES
from fluffle.aggregator.coordinator.dispatcher import Dispatcher
from fluffle.aggregator.coordinator.effects import RecordDropouts, RecordFailure
from fluffle.aggregator.coordinator.turn_durations import TurnDurations
from fluffle.aggregator.observers.presence import Presence
from fluffle.schemas import ClientUpdate, Event
from tests.aggregator.machine_histories import CLIENTS, SETTINGS, History, Machine, check

ROUNDS = SETTINGS["rounds"]
DEADLY = {"needs": [0, 0, 0, 16, 0, 0], "kills": True}


def machines(count):
    return [Machine(f"w{number}", 8) for number in range(count)]


@pytest.mark.parametrize(
    "seeds",
    [
        [*range(12), 283, 787],
        pytest.param(range(12, 50), marks=pytest.mark.slow),
        pytest.param(range(50, 1200), marks=[pytest.mark.nightly, pytest.mark.timeout(1800)]),
    ],
)
def test_a_history_gives_the_models_of_one_healthy_worker(seeds):
    for seed in seeds:
        check(seed)


@pytest.mark.parametrize("rule", ["awaits", "holds_round"])
def test_the_oracle_notices_a_missing_rule(monkeypatch, rule):
    monkeypatch.setattr(Dispatcher, rule, lambda *_: False)
    with pytest.raises(AssertionError):
        [*map(check, range(100))]


@pytest.mark.parametrize(
    ("tables", "updates"),
    [
        ({"dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0, "trainings": 100}}, CLIENTS),
        ({"devices": {"dropout": 0.1}}, CLIENTS),
        ({"aggregation": {"strategy": "fedavg", "deadline_s": 20.0}}, 2),
    ],
)
def test_only_the_users_deadline_ends_a_round_during_an_outage(tables, updates):
    history = History(ROUNDS | tables, machines(1)).play(versions=1).play(2.5)
    history.outage(300)
    assert history.play(versions=2).coordinator.updates == CLIENTS + updates
    assert not history.all_of(RecordDropouts)


@pytest.mark.parametrize("count", [1, 2, 10])
def test_a_deadly_client_kills_few_workers_and_gets_another_try_much_later(count):
    history = History(ROUNDS, machines(count), **DEADLY).play()
    assert history.crashes == MAX_CRASHES
    assert {effect.failure.client for effect in history.all_of(RecordFailure)} == {"3"}
    history.sleep(5)
    assert history.play(versions=8).crashes == MAX_CRASHES + 1
    history.needs = [0] * CLIENTS
    history.sleep(10)
    assert len(history.play(versions=12).coordinator.buffer.closed) == CLIENTS


@pytest.mark.parametrize("renames", [False, True])
@pytest.mark.parametrize("slowness", [1, 50])
@pytest.mark.parametrize("healthy", [1, 3])
def test_a_machine_that_dies_on_every_turn_costs_no_client(healthy, slowness, renames):
    pool = [Machine(f"w{number}", 8, slowness) for number in range(healthy)]
    broken = Machine("broken", 8, renames=renames, is_broken=True)
    history = History(ROUNDS, [*pool, broken], kills=True)
    assert history.play().crashes
    assert history.models == History(ROUNDS, machines(1)).play().models


@pytest.mark.parametrize("count", [1, 2, 10])
def test_a_deadly_client_kills_few_workers_that_return_under_new_names(count):
    pool = [Machine(f"w{number}", 8, renames=True) for number in range(count)]
    history = History(ROUNDS, pool, **DEADLY).play()
    assert history.coordinator.updates == 4 * (CLIENTS - 1)
    assert history.crashes <= MAX_CRASHES + 1


@pytest.mark.parametrize("seconds", [1.0, 30.0])
def test_a_sampled_round_replaces_a_deadly_client(seconds):
    history = History(SETTINGS["sampled rounds"], machines(3), seconds, **DEADLY).play(versions=8)
    assert history.crashes
    assert history.coordinator.updates == 8 * 3


def test_turns_may_wait_for_an_hour_behind_others():
    history = History(ROUNDS, machines(1), seconds=700.0).play(versions=1)
    assert history.coordinator.updates == CLIENTS
    assert history.now < CLIENTS * 701


@pytest.mark.parametrize("after_s", [1.0, 10.0, 25.0])
def test_a_restart_repeats_no_training(after_s):
    history = History(ROUNDS, machines(4), seconds=20.0).play(after_s)
    history.restart()
    assert set(Counter(history.play(versions=2).trainings).values()) == {1}


def test_a_new_client_may_take_as_much_longer_as_it_is_larger():
    durations = TurnDurations()
    update = ClientUpdate.model_construct(client="0", worker="w", examples=30, train_s=2.0)
    durations.add(update, 2.5, {}, 0.0)
    seconds = [durations.seconds("1", examples, []) for examples in (0, 30, 240)]
    assert seconds == pytest.approx([2.5, 2.5, 16.5])


def test_displays_count_only_the_workers_that_the_coordinator_hears():
    history = History(ROUNDS, machines(4), seconds=30.0)
    presence = Presence(lambda: history.now, history.coordinator.workers.is_silent)
    for machine in history.machines:
        presence.hear(Event(run=history.run, kind="joined", worker=machine.name))
    assert presence.workers == 4
    history.scale_down(1000)
    history.play(100)
    assert presence.workers == 1


def test_after_a_restart_a_round_waits_for_the_updates_that_are_on_their_way():
    pool = [Machine(f"w{number}", 8, 1.0 if number < 4 else 1.1) for number in range(CLIENTS)]
    history = History({}, pool, seconds=10.0)
    while len(history.unacked) < 4:
        history.tick()
    # A worker that only uploads reports no turn to the new leader.
    uploads = [(machine, machine.held) for machine in pool[4:]]
    for machine in pool:
        machine.held = None
    history.restart()
    for machine, held in uploads:
        machine.held = held
    history.play(versions=1)
    assert len(history.stored) == CLIENTS


def lose(history, turn):
    """Returns how often the turn enters the queue at once, after a worker has returned it."""
    for held in [one for one in history.queue if one.turn.assignment_id == turn.assignment_id]:
        history.queue.remove(held)
    history.take(history.coordinator.on_pass(turn.passed_by("w0"), history.now, was_lost=True))
    return sum(one.turn.assignment_id == turn.assignment_id for one in history.queue)


def test_only_a_turn_that_is_lost_again_waits_for_the_report_of_a_crash():
    history = History(ROUNDS, machines(2))
    turn = history.queue[0].turn
    assert [lose(history, turn), lose(history, turn)] == [1, 0]
    assert history.play(seconds=20, versions=1).models.keys() == {0, 1}


def test_a_new_leader_ignores_a_returned_turn_with_the_id_of_its_own():
    history = History(ROUNDS, machines(2))
    old = history.queue[0].turn
    history.restart()
    history.play(seconds=2)
    assert old.assignment_id in history.coordinator.turns.open
    assert lose(history, old) == 0
