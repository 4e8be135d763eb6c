"""Banded matrix factorisation.

The method is from Choquette-Choo et al., "(Amplified) Banded Matrix Factorization" (arXiv
2306.08153). C is a Toeplitz matrix, as in McKenna, "Scaling up the Banded Matrix Factorization
Mechanism" (arXiv 2405.15913). A model is the sum of all steps so far. Among all matrices C with b
bands, this mechanism chooses the matrix whose noise changes the models least::

    min over c of  |A C^-1|_F^2 |c|^2,   c: the first column of C,   A_ij = 1 where j <= i

The search begins at the first b coefficients of (1 - x)^-1/2, which are near the optimum (Kalinin
and Lampert, arXiv 2405.13763). If a client's updates are at least b versions apart, no row of C
combines two of these updates. So the updates cost no more privacy than with independent noise. But
the models become less noisy, because the noise of each version cancels most of the earlier noise.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]

#: The largest number of versions that the search considers. With more versions, the search would
#: find almost the same c, but take longer.
HORIZON = 2048
#: The largest number of steps of the search. Later steps rarely change c by a thousandth or more.
_STEPS = 300


class BandedMf:
    """Chooses the noise of several versions together. The noise of each version cancels a part of
    the noise of earlier versions. The selection's separation is the number of bands, and says how
    many versions in a row have related noise.
    """

    def column(self, versions: int, separation: int) -> Sequence[float]:
        """Finds the matrix C that leaves the least noise in the models, and returns its first
        column.
        """
        # SciPy is a dependency of dp-accounting, which [privacy] needs anyway.
        from scipy.optimize import minimize

        bands = min(separation, versions)
        n = min(versions, HORIZON)
        start = square_root(bands)
        if bands == 1:
            return [1.0]
        found = minimize(
            lambda rest: _loss(np.concatenate([[1.0], rest]), n),
            start[1:],
            jac=True,
            method="L-BFGS-B",
            bounds=[(0.0, None)] * (bands - 1),
            options={"maxiter": _STEPS, "ftol": 1e-12},
        )
        best = np.concatenate([[1.0], found.x])
        better = _loss(best, n)[0] < _loss(start, n)[0]
        return [float(c) for c in (best if better else start)]


def square_root(bands: int) -> Floats:
    """Returns the first coefficients of (1 - x)^-1/2: 1, 1/2, 3/8, …"""
    k = np.arange(1, bands)
    return np.cumprod(np.concatenate([[1.0], (2 * k - 1) / (2 * k)]))


def inverse(column: Sequence[float] | Floats, n: int) -> Floats:
    """Returns the first n numbers in the first column of the inverse matrix C^-1."""
    from scipy.signal import lfilter  # a fast recursion for filters without zeros

    found: Floats = lfilter([1.0], np.asarray(column, np.float64), np.eye(1, n)[0])
    return found


def _loss(c: Floats, n: int) -> tuple[float, Floats]:
    """Returns |A C^-1|_F^2 |c|^2, and its gradient by all coefficients except c_0. Products of
    series take n log n steps.
    """
    taken = inverse(c, n)
    s = np.cumsum(taken)
    weights = np.arange(n, 0, -1.0)
    error = float(weights @ s**2)
    length = float(c @ c)
    # d s / d c_i = -(s * taken) shifted by i
    slope = np.fft.irfft(np.fft.rfft(s, 2 * n) * np.fft.rfft(taken, 2 * n), 2 * n)[:n]
    moved = [-2.0 * float((weights * s)[i:] @ slope[: n - i]) for i in range(1, len(c))]
    return error * length, length * np.array(moved) + 2.0 * error * c[1:]
