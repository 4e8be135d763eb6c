"""Some schedules of the model; ``make chaos N=100000`` runs more of the same."""

from collections import Counter
from itertools import islice

import pytest

from tests.chaos.model import faults, scenario
from tests.chaos.model.explore import Findings, explain, explore_all
from tests.chaos.model.faults import KINDS, Fault
from tests.chaos.model.minimise import minimise
from tests.chaos.model.world import World

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def findings() -> Findings:
    total = Findings()
    for some in explore_all(0, 300, processes=2):
        total.add(some)
    return total


def test_no_schedule_breaks_an_invariant(findings: Findings) -> None:
    assert findings.schedules >= 300
    assert not findings.broken, explain(min(findings.broken))


def test_every_kind_of_fault_strikes(findings: Findings) -> None:
    assert set(findings.faults) == set(KINDS)


def test_processes_crash_between_any_two_effects_and_inside_the_ledger(findings: Findings) -> None:
    wanted = (
        *("aggregator: ledger.begin", "aggregator: ledger.commit", "aggregator: ledger.committed"),
        *("aggregator: store.", "aggregator: ack", "aggregator: assign", "aggregator: publish"),
        *("worker: submit", "worker: confirmed", "worker: ack"),
    )
    for point in wanted:
        assert any(crash.startswith(point) for crash in findings.crashes), findings.crashes


def seeds_of_workers_that_lose_their_folders():
    for seed in range(10_000):
        drawn = scenario.draw(seed)
        if drawn.states == "own" and len(drawn.workers) > 1:
            yield seed


def test_no_state_is_lost_with_a_workers_folder() -> None:
    fetched = 0
    for seed in islice(seeds_of_workers_that_lose_their_folders(), 60):
        world = World(seed, trace=True)
        assert world.run() == [], explain(seed)
        fetched += sum(line.endswith("fetched_state") for line in world.history)
    assert fetched > 15


@pytest.mark.nightly
def test_no_schedule_with_slow_lost_and_failing_machines_breaks_an_invariant() -> None:
    seen: Counter[str] = Counter()
    for seed in range(scenario.FIRST_FLEET, scenario.FIRST_FLEET + 160, 2):
        world = World(seed, trace=True)
        assert world.run() == [], explain(seed)
        for sign in ("released", "vanishes", "another worker has trained client", "gets no turns"):
            seen[sign] += any(sign in line for line in world.history)
    assert min(seen.values()) >= 5, seen


@pytest.mark.nightly
def test_a_worker_ends_at_each_point_of_a_run_whose_clients_keep_state() -> None:
    # Given a run of clients with state, whose workers use the run's folder
    seed = next(seed for seed in range(100) if scenario.draw(seed).states == "shared")
    crashes: Counter[str] = Counter()
    for n in range(1, 200):
        # When one worker ends at a point, whichever it is
        world = World(seed, [Fault("crash-worker", n, 0.0, 0)])
        # Then nothing is lost
        assert world.run() == [], n
        crashes += world.crashes
    # And points lie in the saving of a state, and between a state and its update
    assert {"worker: state.torn", "worker: state.saved", "worker: submit"} <= set(crashes)


def test_runs_end_in_every_way_and_cohorts_are_compared_with_undisturbed_ones(
    findings: Findings,
) -> None:
    assert {"finished", "aborted", "failed"} >= set(findings.outcomes)
    assert findings.outcomes["finished"] > findings.schedules * 0.8
    assert findings.compared > findings.schedules * 0.05


@pytest.mark.parametrize("seed", [3, 41])
def test_a_seed_replays_to_the_same_history(seed: int) -> None:
    first, second = World(seed, trace=True), World(seed, trace=True)
    assert first.run() == second.run() == []
    assert first.history == second.history
    assert len(first.history) > 100


def test_a_schedule_is_shrunk_to_the_faults_that_matter() -> None:
    # Given eight faults, of which two together break something
    schedule = faults.draw(1) + faults.draw(2)
    needed = (schedule[1], schedule[-2])

    def fails(some: tuple[Fault, ...]) -> bool:
        return set(needed) <= set(some)

    # Then those two are left, in their order
    assert minimise(schedule, fails) == needed
    assert minimise((), fails) == ()


@pytest.mark.parametrize("seed", [4417, 6489])
def test_a_state_is_kept_if_a_leader_ends_with_three_updates_of_its_client(seed: int) -> None:
    assert World(seed).run() == []


def test_a_late_evaluator_makes_version_0_although_a_site_has_answered() -> None:
    assert World(1425).run() == []


@pytest.mark.parametrize("seed", [4727, 7313])
def test_a_run_ends_if_a_client_always_fails_after_the_deadline_of_its_turn(seed: int) -> None:
    assert World(seed).run() == []


def test_preferred_clients_do_not_keep_the_missing_ones_from_the_workers() -> None:
    assert World(6493).run() == []


def test_two_clients_without_faults_lose_no_update() -> None:
    """One client's first update is by chance a hundredth of the other's."""
    assert World(158, []).run() == []


@pytest.mark.parametrize(("is_strict", "rejections"), [(False, 0), (True, 1)])
def test_a_client_counts_again_if_it_was_judged_beside_one_very_short_update(
    monkeypatch: pytest.MonkeyPatch, is_strict: bool, rejections: int
) -> None:
    if is_strict:  # as for an update that is longer than the model
        monkeypatch.setattr("fluffle.aggregator.coordinator.outliers._BESIDE_ONE", 0.1)
    world = World(1285, [], trace=True)
    assert world.run() == []
    assert sum("rejected a message (too_long" in line for line in world.history) == rejections
