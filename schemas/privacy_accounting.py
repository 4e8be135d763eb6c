"""Computes epsilons and finds the noise of ``[dp_sgd]``, with dp-accounting's Rényi accountant.

In a run with ``[dp_sgd]``, a client releases two things about its patients. Once, it counts them
with Gaussian noise. And in each step, it adds Gaussian noise to the sum of the clipped gradients of
a Poisson sample. Everything else in an update is computed from these. Neighbouring data differ by
all rows of one patient, who is added or removed.
"""

import logging
from collections import Counter
from collections.abc import Mapping
from decimal import ROUND_CEILING, Context
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import UserError, requires_extra
from fluffle.base.logs import silence_logger
from fluffle.schemas.tables.dp_sgd import DpSgdTable
from fluffle.schemas.tables.training import TrainingTable

#: The count has this many times the noise that would use the whole epsilon. It then takes a
#: twenty-fifth of the Rényi divergence, and the gradients need about 2 % more noise.
_COUNT_FACTOR = 5
MAX_STEPS = 10**8


class Gaussian(NamedTuple):
    """A sum with Gaussian noise, over a Poisson sample."""

    #: The noise's standard deviation, in units of the largest effect of one patient or client.
    noise_multiplier: float
    sampling_rate: float = 1.0


class DpSgdNoise(NamedTuple):
    """The noise of a client's trainings in one run."""

    #: The standard deviation of the noise on a step's sum, in units of ``clip_norm``.
    noise_multiplier: float
    #: The standard deviation of the noise on the number of patients.
    count_noise: float
    sampling_rate: float
    #: The number of steps of one training.
    steps: int

    def releases(self, trainings: int, counts: int = 1) -> Counter[Gaussian]:
        """Returns how often these trainings and counts use each mechanism."""
        step = Gaussian(self.noise_multiplier, self.sampling_rate)
        count = Gaussian(self.count_noise)
        return Counter({step: trainings * self.steps}) + Counter({count: counts})


def dp_sgd_noise(table: DpSgdTable, training: TrainingTable) -> DpSgdNoise:
    """Returns the least noise with which the planned trainings stay within the table's epsilon.

    table: that of a plan, which has ``trainings``. Raises: UserError.
    """
    assert table.trainings is not None
    steps = table.steps(training)
    if steps * table.trainings > MAX_STEPS:
        raise UserError(
            f"[dp_sgd] would need {steps * table.trainings:,} steps at a client, but at most "
            f"{MAX_STEPS:,} are possible. Use fewer epochs or dp_sgd.trainings"
        )
    return _calibrate(table.epsilon, table.delta, table.sampling_rate, steps, table.trainings)


@lru_cache(maxsize=256)
def _calibrate(epsilon: float, delta: float, rate: float, steps: int, trainings: int) -> DpSgdNoise:
    accounting = require_accounting()

    def least_noise(rate: float, times: int, *others: Gaussian) -> float:
        def events(multiplier: float) -> Any:
            repeated = accounting.SelfComposedDpEvent(_event(Gaussian(multiplier, rate)), times)
            return accounting.ComposedDpEvent([repeated, *map(_event, others)])

        with silence_logger(logging.getLogger("absl")):
            found = accounting.calibrate_dp_mechanism(
                accounting.rdp.RdpAccountant, events, epsilon, delta, tol=1e-5
            )
        # With few digits, all machines find the same value.
        return float(Context(prec=3, rounding=ROUND_CEILING).create_decimal_from_float(found))

    count = Gaussian(round(_COUNT_FACTOR * least_noise(1.0, 1), 6))
    multiplier = least_noise(rate, steps * trainings, count)
    return DpSgdNoise(multiplier, count.noise_multiplier, rate, steps)


def epsilon_of(releases: Mapping[Gaussian, int], delta: float) -> float:
    """Returns the epsilon of all these mechanisms together, each used so many times."""
    divergences = [_divergences(one) * times for one, times in releases.items() if times]
    if not divergences:
        return 0.0
    rdp = require_accounting().rdp
    return float(rdp.compute_epsilon(rdp.RdpAccountant().orders, sum(divergences), delta)[0])


@lru_cache(maxsize=1024)
def _divergences(mechanism: Gaussian) -> NDArray[np.float64]:
    accountant = require_accounting().rdp.RdpAccountant()
    with silence_logger(logging.getLogger("absl")):  # it warns of each order that it leaves out
        accountant.compose(_event(mechanism))
    return np.array(accountant.rdp)


def _event(mechanism: Gaussian) -> Any:
    accounting = require_accounting()
    event = accounting.GaussianDpEvent(mechanism.noise_multiplier)
    return accounting.PoissonSampledDpEvent(mechanism.sampling_rate, event)


def require_accounting() -> Any:
    """Returns the accounting library. Raises: UserError if it is not installed."""
    why = "[privacy] and [dp_sgd] need dp-accounting, which is not installed"
    with requires_extra("privacy", why):
        import dp_accounting
        import dp_accounting.rdp
    return dp_accounting
