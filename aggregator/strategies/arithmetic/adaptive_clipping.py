"""Adapts the clipping norm C of ``[privacy]`` to the lengths of the deltas.

Andrew, Thakkar, McMahan, Ramaswamy: Differentially Private Learning with Adaptive Clipping,
arXiv 1905.03871, Algorithm 1::

    b_i = 1 where |Delta_i| <= C_t, else 0
    b~ = 1/2 + (sum_i (b_i - 1/2) + N(0, sigma_b^2)) / m
    C_{t+1} = C_t exp(-eta (b~ - gamma))

The bits b_i reveal something about the data, too. One client changes sum_i (b_i - 1/2) by at most
1/2. Deltas and bits together must not reveal more than the deltas alone would reveal with the noise
multiplier z. So the sums of deltas get a larger noise multiplier (Theorem 1)::

    z_Delta = (z^-2 - (2 sigma_b)^-2)^(-1/2)
"""

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class AdaptiveNorm:
    """Changes the clipping norm C, so that a given share of the deltas is shorter than C."""

    #: gamma: the share of deltas that are not longer than C, so that clipping does not change them.
    quantile: float
    #: eta: the learning rate of C.
    rate: float
    #: sigma_b: the standard deviation of the noise on the sum of bits.
    bit_noise: float

    def noise_of_sums(self, z: float) -> float:
        """Returns z_Delta, the noise multiplier for the sums of deltas. The formula works only if
        sigma_b is larger than z / 2.
        """
        return float((z**-2 - (2 * self.bit_noise) ** -2) ** -0.5)

    def next_norm(self, norm: float, bits: float, updates: float, drawn: float) -> float:
        """Returns C for the next version. Without updates, C does not change."""
        if not updates:
            return norm
        share = 0.5 + (bits + self.bit_noise * drawn) / updates
        return norm * math.exp(-self.rate * (share - self.quantile))
