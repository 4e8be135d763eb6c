"""Computes how much of the usual noise banded-mf leaves in the models. See README.md.

python benchmarks/privacy/bands.py
"""

import numpy as np

from fluffle.aggregator.mechanisms.banded import BandedMf, inverse

VERSIONS = 500


def noise_left(bands: int) -> float:
    """Returns the standard deviation of the noise in the last model, at a sensitivity of 1."""
    column = BandedMf().column(VERSIONS, bands)
    in_model = np.cumsum(inverse(column, VERSIONS))
    return float(np.linalg.norm(in_model) * np.linalg.norm(column))


if __name__ == "__main__":
    for bands in (2, 8, 32):
        print(f"{bands} bands: {noise_left(bands) / noise_left(1):.0%}")
