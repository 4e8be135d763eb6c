"""Distributed privacy: what is claimed of sums of rounded noise."""

from math import erf, pi, sqrt

import numpy as np
import pytest

from fluffle.aggregator.ledger.resume_settings import difference_of
from fluffle.schemas import Experiment


@pytest.mark.parametrize("weights", [(1, 1, 1), (2, 1, 1), (3, 2, 2)])
def test_rounded_noise_adds_up_to_a_function_of_gaussian_noise(weights: tuple[int, ...]) -> None:
    # Given noisy values a + N(0, g^2) that are rounded each, and then weighted and added up
    values, g, size = (0.3, -4.2, 11.7), 5.0 * max(weights), 1500
    total = np.ones(1)
    for a, weight in zip(values, weights, strict=True):
        ends = np.array([0.5 * erf((m - 0.5 - a) / (g * sqrt(2))) for m in range(-size, size + 2)])
        spread = np.zeros(2 * size * weight + 1)
        spread[::weight] = np.diff(ends)
        total = np.convolve(total, spread)
    middle = total.size // 2
    # When the same is made of the weighted Gaussian sum, by uniform numbers that are added to it
    centre = sum(w * a for w, a in zip(weights, values, strict=True))
    std = g * sqrt(sum(w * w for w in weights))
    t = np.linspace(-14 / std, 14 / std, 4001)

    def density(m: int) -> float:
        uniform = np.prod([np.sinc(w * t / (2 * pi)) for w in weights], axis=0)
        waves = np.exp(-((std * t) ** 2) / 2) * np.cos((m - centre) * t)
        return float(np.sum(uniform * waves) * (t[1] - t[0]) / (2 * pi))

    # Then whole numbers have the same probabilities
    for m in (-60, -3, 0, 1, 2, 17, 80):
        assert total[middle + m] == pytest.approx(density(m), abs=1e-11)
    assert density(0) > 1e-3


@pytest.mark.parametrize(
    ("weighting", "says"), [("examples", "admission.max_examples"), ("uniform", None)]
)
def test_what_weights_are_shares_of_stays_as_it_was(weighting: str, says: str | None) -> None:
    def wanted(most: int) -> Experiment:
        return Experiment.model_validate(
            {
                "aggregation": {"strategy": "fedavg", "weighting": weighting, "quorum": 3},
                "secure_aggregation": {},
                "admission": {"norm_factor": 0, "max_examples": most},
            }
        )

    assert difference_of(wanted(1000), wanted(100_000)) == says


@pytest.mark.parametrize(
    ("strategy", "says"), [("ca2fl", "participation.residents"), ("fedbuff", None)]
)
def test_no_site_joins_a_run_whose_strategy_keeps_a_mean_over_all_clients(
    strategy: str, says: str | None
) -> None:
    def wanted(*sites: str) -> Experiment:
        tables = {"aggregation": {"strategy": strategy}, "participation": {"residents": sites}}
        return Experiment.model_validate(tables)

    assert difference_of(wanted("a", "b"), wanted("a", "b", "c")) == says
