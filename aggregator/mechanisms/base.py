"""A mechanism decides how the noise of a version depends on the noise of earlier versions.

Denisov, McMahan, Rush, Smith, Thakurta: Improved Differential Privacy for SGD via Optimal Private
Linear Operators on Adaptive Streams, arXiv 2202.08312. Let x_t be the sum of the clipped updates of
version t. The published result is x + C^-1 z, with independent Gaussian z. Publishing this result
reveals as much as publishing C x + z. The accounting computes the sensitivity of C x from the
recorded participation (``squared_sensitivity``). In Fluffle, C is lower triangular and Toeplitz, so
a mechanism defines only its first column c. The accounting is correct for every c. C = I is the
plain Gaussian mechanism.
"""

from collections.abc import Sequence
from typing import Protocol

import numpy as np


class Mechanism(Protocol):
    """Chooses the matrix C of a run, which relates the noise of different versions.

    >>> class Halves:
    ...     def column(self, versions, separation): return [1.0, 0.5]
    """

    def column(self, versions: int, separation: int) -> Sequence[float]:
        """Returns the first column of the matrix C. The column's first number must be above 0, and
        no number may be below 0. Fluffle calls this method once, when a run begins.

        For each number in the column except the first, the aggregator stores one array of the
        model's size. If the column is not longer than ``separation``, no row of C combines two
        updates of the same client.
        """
        ...


class Sensitivity:
    """Computes how much one client can change the published versions: |C u|^2. Here, u is the
    client's part of the sums x, in units of the clipping norm.

    The result is the upper bound sum_ij m_i m_j <C_i, C_j>. m_t is the largest total length of the
    client's updates in version t. Its unit is the clipping norm. The bound is exact if all updates
    of the client point in the same direction.

    The object remembers only the last updates of each client, so its memory grows with the number
    of clients, but not with the number of versions.
    """

    def __init__(self, column: Sequence[float]) -> None:
        c = np.array(column)
        #: The product <C_i, C_j>, by |i - j|.
        self._inner = [float(c[: len(c) - lag] @ c[lag:]) for lag in range(len(c))]
        self._recent: dict[str, list[tuple[int, int]]] = {}
        self._squared: dict[str, float] = {}

    def add(self, client: str, version: int, times: int) -> float:
        """Record the number of this client's updates in a version (``times``). Returns the client's
        new bound.
        """
        near = [(v, m) for v, m in self._recent.get(client, []) if version - v < len(self._inner)]
        added = times * times * self._inner[0]
        added += sum(2 * times * m * self._inner[version - v] for v, m in near)
        self._recent[client] = [*near, (version, times)]
        self._squared[client] = self._squared.get(client, 0.0) + added
        return self._squared[client]
