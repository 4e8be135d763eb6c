"""Says how long a client's update should be, from those of other clients. Every test for outliers
compares an update with this norm.

A client with more examples takes more steps, so its update may be longer. Steps in random
directions add up to the root of their number, and steps in one direction to their number.
"""

import math
import statistics
from collections.abc import Callable, Iterable
from typing import NamedTuple


class NormEstimator(NamedTuple):
    """Scales the norm of each other client to this client's examples, and takes the median."""

    #: By how much a norm grows with so many times the examples.
    growth: Callable[[float], float]
    median: Callable[[list[float]], float]

    def scale(self, norm: float, examples: float, other_examples: float) -> float:
        """Returns what a client's norm suggests for another client."""
        return norm * self.growth(max(1.0, other_examples / examples))

    def expected(self, peers: Iterable[tuple[float, float]], examples: float) -> float | None:
        """Returns None without peers. peers: the norm and the examples of each other client."""
        norms = [self.scale(*peer, examples) for peer in peers]
        return self.median(norms) if norms else None


#: For wide limits, beyond which an update is rejected or reported. A client states its examples
#: itself, so they must raise its limit only slowly. Of two peers, one may be broken in either
#: direction, and the higher median decides for the new update.
RANDOM_WALK = NormEstimator(math.sqrt, statistics.median_high)
#: For narrow limits. With the root, a factor of 3 would find an honest client that has ten times
#: the examples and a small learning rate.
STRAIGHT_LINE = NormEstimator(lambda ratio: ratio, statistics.median)
