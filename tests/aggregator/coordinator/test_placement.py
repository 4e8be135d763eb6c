"""On machines that differ, a round takes about as long as with the best placement of its turns."""

import random
from dataclasses import replace
from statistics import fmean

import pytest

from tests.aggregator.timed_fleet import Fleet, Machine

COHORTS = {"participation": {"mode": "cohort"}, "aggregation": {"strategy": "fedavg"}}
NOISY = {"update": [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 1.0}]}


def unequal():
    return [Machine(4, 0.8), Machine(6, 1.7), Machine(8, 1.0), Machine(12, 2.1)]


def best_s(machines, clients):
    """The shortest round of equal clients: each turn goes where it ends first."""
    ends = [2 * m.transfer_s + n * m.train_s for m in machines for n in range(1, clients + 1)]
    return sorted(ends)[clients - 1]


def share_in_time(fleet, versions):
    """The share of the clients' updates that are in the version after their base."""
    trainings = [one for one in fleet.trainings if one.counts and one.version in versions]
    in_time = [one for one in trainings if one.ended < fleet.made_at[one.version + 1]]
    return len(in_time) / len(versions) / len(fleet.sizes)


@pytest.mark.parametrize("tables", [{}, COHORTS, NOISY], ids=["default", "cohorts", "noisy"])
def test_a_fast_machine_trains_twice_instead_of_the_slowest(tables):
    fleet = Fleet(unequal(), [1] * 4, tables)
    fleet.play(8)
    assert max(fleet.play(6)) < 1.05 * best_s(fleet.machines, 4)
    assert share_in_time(fleet, range(8, 14)) == 1
    assert all(one.counts for one in fleet.trainings if one.version in range(8, 14))


@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(n, marks=pytest.mark.nightly) for n in range(8, 30))]
)
def test_whole_rounds_are_about_as_short_as_the_machines_allow(seed):
    rng = random.Random(seed)
    spread, transfer_s = rng.choice([0.1, 0.5, 1.0]), rng.choice([0.0, 0.5, 1.5])
    machines = [
        Machine(6 * rng.lognormvariate(0, spread), transfer_s * rng.lognormvariate(0, 0.4))
        for _ in range(rng.randint(2, 5))
    ]
    clients = rng.randint(len(machines) + 1, 2 * len(machines))
    fleet = Fleet(machines, [1] * clients, noise=0.03, seed=seed)
    fleet.play(4)
    assert fmean(fleet.play(6)) < 1.5 * best_s(machines, clients)
    assert share_in_time(fleet, range(4, 10)) >= 0.75


def test_machines_that_are_alike_all_train_however_the_clients_differ():
    fleet = Fleet([Machine(4, 0.5) for _ in range(4)], [0.3, 1, 1, 3], COHORTS)
    fleet.play(10)
    assert not fleet.passes


def test_a_machine_that_was_slow_is_used_again():
    fleet = Fleet(unequal(), [1] * 4)
    fleet.play(6)
    recovered = max(fleet.machines, key=lambda one: one.train_s)
    recovered.train_s = 1.0
    fleet.play(45)
    versions = {one.version for one in fleet.trainings if one.machine is recovered and one.counts}
    assert versions >= {*range(46, 51)}


def test_the_slowest_machine_trains_again_when_the_fastest_is_gone():
    fleet = Fleet(machines := unequal(), [1] * 4)
    fleet.play(6)
    machines[0].gone_at = fleet.now + 3
    fleet.play(3)
    assert max(fleet.play(5)) < 1.15 * best_s(machines[1:], 4)


def test_with_many_clients_slow_links_keep_no_machine_waiting():
    fleet = Fleet([Machine(3, 2), Machine(4, 2), Machine(7, 2)], [1] * 12)
    fleet.play(6)
    assert fleet.busy() > 0.9


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("seconds", [(4, 6, 8), (5, 7, 8), (5, 6, 8, 8.5)], ids=str)
def test_no_round_ends_just_before_the_answer_of_a_known_machine(seconds, seed):
    machines = [Machine(*times) for times in zip(seconds, (0.5, 1.0, 0.7, 0.7), strict=False)]
    fleet = Fleet(machines, [1] * len(machines), noise=0.02, seed=seed)
    fleet.play(20)
    for one in fleet.trainings:
        if one.counts and 3 <= one.version < 20:
            began, ended = fleet.made_at[one.version : one.version + 2]
            assert not 0 < one.ended + one.machine.transfer_s - ended < 0.15 * (ended - began)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("machines", [1, 3])
def test_a_pause_between_short_turns_ends_no_round_whose_turns_are_queued(machines, seed):
    fleet = Fleet([Machine(0.1) for _ in range(machines)], [1] * 30, noise=1.2, seed=seed)
    fleet.play(8)
    assert min(map(len, fleet.versions)) >= 30 - 2 * machines


def test_a_new_leader_knows_the_speeds_from_the_ledger():
    def named():
        return [replace(one, name=f"w{number}") for number, one in enumerate(unequal())]

    earlier = Fleet(named(), [1] * 4, COHORTS)
    earlier.play(4)
    fleet = Fleet(named(), [1] * 4, earlier=earlier)
    assert max(fleet.play(5)) < 1.2 * best_s(fleet.machines, 4)
    assert [len(updates) for updates in fleet.versions] == [4] * 5
    assert sum(one.machine.train_s == 12 for one in fleet.trainings) <= 1
