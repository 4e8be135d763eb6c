"""A client that sends nothing but its updates is awaited, although it trains for long."""

import pytest

from tests.aggregator.scripted_sites import SiteFederation


def train_round(run, seconds):
    """The quick site answers at once, and the slow one after this time."""
    base = run.coordinator.version
    run.train("quick")
    for _ in range(seconds // 5):
        run.wait(5)
    run.train("slow", base=base)


@pytest.mark.parametrize("seconds", [15, 100, 1500])
def test_each_round_has_the_slow_client(tmp_path, seconds):
    run = SiteFederation(
        tmp_path, ["quick", "slow"], mode="cohort", aggregation={"strategy": "fedavg"}
    )
    for version in (1, 2, 3):
        train_round(run, seconds)
        assert (run.coordinator.version, run.coordinator.updates) == (version, 2 * version)


def test_a_client_that_has_gone_is_awaited_once_and_counts_when_it_returns(tmp_path):
    run = SiteFederation(
        tmp_path, ["quick", "slow"], mode="cohort", aggregation={"strategy": "fedavg"}
    )
    train_round(run, 100)
    run.train("quick")
    run.wait(201)
    assert run.coordinator.version == 2
    run.train("quick")
    assert run.coordinator.version == 3
    run.wait(86_400)
    run.train("slow")
    run.train("quick")
    assert (run.coordinator.version, run.coordinator.updates) == (4, 6)
