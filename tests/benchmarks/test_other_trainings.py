"""The default is not much worse than FedAvg, also if a training is no descent on one loss."""

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [1, *(pytest.param(s, marks=pytest.mark.nightly) for s in (2, 3))])
@pytest.mark.parametrize(
    ("kind", "most"),
    [("GAN", 2), ("game", 2), ("k-means", 1.1), ("counts", 1.001), ("variances", 1.001)],
)
def test_the_default_keeps_up_with_fedavg(script, kind, most, seed):
    trainings = script("other_trainings")
    assert trainings.ratio(trainings.KINDS[kind], seed) < most


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("slowness", [1.0, 2.5])
@pytest.mark.parametrize("kind", ["game", "TD learning"])
def test_a_model_that_circles_keeps_up_also_with_slow_clients(script, kind, slowness, seed):
    trainings = script("other_trainings")
    assert trainings.ratio(trainings.KINDS[kind], seed, slowness) < 2
