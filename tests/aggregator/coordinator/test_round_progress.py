"""Whatever the keys and the faults, rounds of the default go on, and forget no client."""

import heapq
import random
from collections import Counter
from itertools import count

import pytest

from fluffle.aggregator.coordinator.effects import Assign, CallAt, ResumeState, SaveBuffer
from tests.aggregator.coordinator.driver import Driver, failure, only
from tests.aggregator.coordinator.site_driver import Sites

#: With this table, no update is remembered.
PRIVATE = {"privacy": {"noise_multiplier": 0.1, "clip_norm": 100.0}}
SEPARATED = {"selection": "min-separation", "selection_parameters": {"separation": 3}}


def play(run: Sites, seconds: dict[str, float], dead=(), failing=()) -> Counter[str]:
    """Lets the run finish. Returns each client's counted updates."""
    coordinator = run.coordinator
    coming, numbers, counted = [], count(), Counter()
    idle = dict.fromkeys(run.experiment.residents, -1)
    version, version_at, timer = 0, run.now, 0.0

    def begin(client, turn):
        if client not in dead:
            end = run.now + seconds[client]
            coordinator.on_work(client, end)
            heapq.heappush(coming, (end, next(numbers), client, turn, coordinator.version))

    for site in run.experiment.residents:
        run.take(coordinator.on_joined(site, run.now))
    while coordinator.phase == "running":
        assert run.now < version_at + 1000, f"version {version + 1} does not come"
        for effect in run.log:
            if isinstance(effect, CallAt):
                timer = effect.time
            for turn in effect.assignments if isinstance(effect, Assign) else ():
                begin(turn.client, turn)
        run.log.clear()
        for site in [site for site, base in idle.items() if base < version]:
            del idle[site]
            begin(site, None)
        if not coming or timer < coming[0][0]:
            run.now = max(run.now, timer)
            due = only(CallAt, run.wait(0)).time
            assert coordinator.phase != "running" or due > run.now, "the timer comes for ever"
        else:
            run.now, _, client, turn, base = heapq.heappop(coming)
            if turn is None:
                idle[client] = base
                run.send(client, base_version=base)
            elif client in failing:
                run.give(failure(turn))
            else:
                run.give(to=turn, base_version=base)
        if coordinator.version > version:
            version, version_at = coordinator.version, run.now
            counted.update(record.client for record in coordinator.buffer.closed)
    assert version == run.experiment.experiment.versions
    return counted


@pytest.mark.parametrize("seed", range(60))
def test_a_run_ends_and_each_client_that_works_counts(seed):
    rng = random.Random(seed)
    pooled, sites = rng.choice([(9, 0), (9, 0), (0, 9), (4, 5), (2, 7)])
    names = [*map(str, range(pooled)), *(f"s{number}" for number in range(sites))]
    participation = rng.choice([{}, {}, SEPARATED, {"once_per_version": True} if pooled else {}])
    participation = participation | ({"residents": names[pooled:]} if sites else {})
    if pooled and rng.random() < 0.5:
        participation["concurrency"] = rng.randint(3 if pooled > 4 else 2, pooled)
    aggregation = rng.choice([{}, {}, {"quorum": 2}, {"quorum": 3}, {"min_updates": 2}])
    aggregation |= rng.choice([{}, {}, {"deadline_s": 50.0}, {"max_staleness": 1}])
    run = Sites(
        experiment={"versions": 30},
        task={"clients": pooled},
        participation=participation,
        aggregation=aggregation,
        **rng.choice([{}, PRIVATE]),
    )
    dead, failing = ([name] if rng.random() < 0.4 else [] for name in (names[-1], "0"))
    if "selection" in participation and "min_updates" in aggregation:
        failing = []  # without two of nine clients, the third version would have only one
    counted = play(run, {name: rng.lognormvariate(1, 0.5) for name in names}, dead, failing)
    assert {*counted} == {*names} - {*dead, *failing}


def test_sites_that_are_always_at_work_do_not_keep_pooled_clients_from_their_turns():
    run = Sites(
        experiment={"versions": 30}, task={"clients": 2}, aggregation={"quorum": 2}, **PRIVATE
    )
    counted = play(run, dict.fromkeys(["0", "1", *run.experiment.residents], 1.0))
    assert min(counted.values()) >= 5


@pytest.mark.parametrize(
    "aggregation", [{"min_updates": 3}, {"quorum": 3, "on_deadline": "extend"}]
)
def test_pooled_clients_train_on_if_the_version_lacks_a_dead_site(aggregation):
    run = Sites(
        experiment={"versions": 3},
        task={"clients": 2},
        participation={"residents": ["dead"]},
        aggregation=aggregation,
    )
    assert play(run, {"0": 1.0, "1": 1.0}, dead=["dead"]).total() == 9


def restarted(before: Driver, **tables) -> Driver:
    saved = only(SaveBuffer, before.coordinator.pause())
    checkpoint = ResumeState(state=saved.state, turn=saved.turn, buffered=list(saved.records))
    return type(before)(checkpoint=checkpoint, **tables)


def test_after_a_restart_a_round_asks_the_missing_clients_and_waits_for_them():
    before = Driver()
    before.give()
    before.give()
    after = restarted(before)
    assert {turn.client for turn in after.open.values()} == {
        turn.client for turn in before.open.values()
    }
    for _ in range(4):
        after.give()
    assert sorted(record.client for record in after.coordinator.buffer.closed) == [*"012345"]


def test_after_a_restart_a_round_does_not_wait_for_ever_for_a_dead_site():
    before = Sites(**PRIVATE)
    for site in before.experiment.residents:
        before.take(before.coordinator.on_joined(site, before.now))
    before.send("hospital-7")
    before.send("clinic-2")
    after = restarted(before, **PRIVATE)
    after.take(after.coordinator.on_joined("lab-3", after.now))
    after.wait(31)
    assert after.coordinator.version == 1
