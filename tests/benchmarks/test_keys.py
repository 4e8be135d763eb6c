"""Whichever keys a run sets, the default ends where FedAvg ends."""

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "seed", [2, 7, 12, 16, 23, 28, pytest.param(11, marks=pytest.mark.nightly)]
)
def test_the_run_ends_near_fedavg(script, seed):
    distance, keys = script("keys").distance(seed)
    assert distance < 0.15, keys
