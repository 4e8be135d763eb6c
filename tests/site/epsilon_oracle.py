"""Computes a patient's epsilon without Fluffle's accountant."""

import dp_accounting

from fluffle.schemas.privacy_accounting import dp_sgd_noise


def oracle(runs):
    """runs: pairs of a plan and its number of updates."""
    accountant = dp_accounting.rdp.RdpAccountant()
    for plan, updates in runs:
        noise = dp_sgd_noise(plan.dp_sgd, plan.training)
        rate = plan.dp_sgd.sampling_rate
        step = dp_accounting.GaussianDpEvent(noise.noise_multiplier)
        accountant.compose(dp_accounting.GaussianDpEvent(noise.count_noise))
        accountant.compose(dp_accounting.PoissonSampledDpEvent(rate, step), round(updates / rate))
    return accountant.get_epsilon(1e-5)
