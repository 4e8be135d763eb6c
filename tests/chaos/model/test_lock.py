"""Schedules of the leader's lock, and bugs that they find."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from fluffle.broker.rabbitmq.leader import election
from fluffle.broker.rabbitmq.leader.election import LeaderLock
from tests.chaos.model.lock import HEARTBEAT_S, World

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
