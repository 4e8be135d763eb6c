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
