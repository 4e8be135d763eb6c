"""Wherever a short run stops, the default is not much worse than FedAvg with the same work."""

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [6, 7, 8, 9, 34, 11])
@pytest.mark.parametrize("keys", [{}, {"quorum": 3}, {"concurrency": 0.5}], ids=str)
def test_no_version_has_a_fifth_more_loss_than_fedavg(script, seed, keys):
    ratios = script("short_runs").Comparison.draw(seed).ratios(clock="virtual", **keys)
    assert len(ratios) >= 8
    assert max(ratios.values()) < 1.2, ratios


def test_running_statistics_that_lag_far_behind_cost_a_little_more(script):
    """With a memory of 100 steps and rounds of two, FedAvg's own loss does not fall steadily."""
    assert max(script("short_runs").Comparison.draw(15).ratios(clock="virtual").values()) < 1.25
