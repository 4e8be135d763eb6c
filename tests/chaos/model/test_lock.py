"""Schedules of the leader's lock, and bugs that they find."""

from collections.abc import Callable

import pytest

from fluffle.broker.rabbitmq.leader import election
from fluffle.broker.rabbitmq.leader.election import LeaderLock
from tests.chaos.model.lock import HEARTBEAT_S, Aggregator, World

pytestmark = pytest.mark.slow

SCHEDULES = 100
#: A lone aggregator that the broker has forgotten, after its connection was reset.
FORGOTTEN = 732

Plant = Callable[[pytest.MonkeyPatch], None]


def test_one_leads_in_the_end_and_nobody_leaves_for_nobody() -> None:
    broken = {seed: World(seed).run() for seed in (*range(SCHEDULES), FORGOTTEN)}
    assert {seed: wrong for seed, wrong in broken.items() if wrong} == {}


def leads_on_without_its_probes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(election, "_SURELY_ARRIVES_S", 1e9)


def keeps_the_lead_without_a_channel(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaderLock, "lost", lambda self, error: setattr(self, "_tag", None))


def takes_a_probe_that_went_astray_for_another_leader(patch: pytest.MonkeyPatch) -> None:
    settled = LeaderLock._settled
    patch.setattr(LeaderLock, "_settled", lambda self, probe, _: settled(self, probe, True))


def leaves_before_a_dead_connection_of_its_own_is_over(patch: pytest.MonkeyPatch) -> None:
    other_leads = LeaderLock._other_leads

    def planted(self: LeaderLock) -> None:
        self.link.heartbeat_s = 0.0  # type: ignore[misc]
        other_leads(self)
        self.link.heartbeat_s = HEARTBEAT_S  # type: ignore[misc]

    patch.setattr(LeaderLock, "_other_leads", planted)


def waits_on_a_subscription_that_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(election, "_ANEW_S", 1e9)


@pytest.mark.parametrize(
    "plant",
    [
        leads_on_without_its_probes,
        keeps_the_lead_without_a_channel,
        takes_a_probe_that_went_astray_for_another_leader,
        leaves_before_a_dead_connection_of_its_own_is_over,
        waits_on_a_subscription_that_is_forgotten,
    ],
    ids=lambda plant: plant.__name__,
)
def test_a_planted_bug_is_found(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    assert any(World(seed).run() for seed in (FORGOTTEN, *range(SCHEDULES)))


def test_a_standby_leads_within_half_a_virtual_second_after_a_kill() -> None:
    class Nearby(World):
        def latency(self) -> float:
            return 0.001

    def leaders(killed_at: float) -> list[bool]:
        world = Nearby(FORGOTTEN, schedule=())
        held = []
        world.at(1.0, lambda: world.aggregators.append(Aggregator(world, "standby")))
        world.at(killed_at, lambda: world.aggregators[0].end())
        for when in (killed_at, killed_at + 0.5):
            world.at(when, lambda: held.append(world.aggregators[1].lock.held))
        assert world.run() == []
        return held

    # The kills meet every phase of the standby's timers.
    for tenths in range(30, 100):
        assert leaders(tenths / 10) == [False, True], tenths
