"""The path that a model has taken, seen on a sample of its values and at a sample of its versions.

A strategy's state is stored with every version, so it has no room for whole earlier models.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fluffle.aggregator.strategies.arithmetic.state_operations import is_non_trainable
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.base import State
from fluffle.schemas import Tensors
from fluffle.schemas.rows import row_of, watched

#: The cosine between two laps at which a gain stays the same.
STRAIGHT = 0.3

_VERSIONS = "server/trail/versions"
_POINTS = "server/trail/points"


@dataclass(frozen=True, slots=True)
class Trajectory:
    """Samples of some versions: two each time the age doubles, and always version 0."""

    #: Rising. The last one is the present version.
    versions: NDArray[np.int64]
    #: A row for each version.
    points: Sum

    @classmethod
    def starting_at(cls, model: Tensors) -> Trajectory:
        """Returns the trajectory at version 0."""
        return cls(np.zeros(1, np.int64), sample(model, model)[np.newaxis])

    @classmethod
    def of(cls, state: State) -> Trajectory:
        """Returns the trajectory in a strategy's state."""
        return cls(np.asarray(state[_VERSIONS], np.int64), np.asarray(state[_POINTS], np.float64))

    @property
    def state(self) -> State:
        """The trajectory as entries of a strategy's state."""
        return {_VERSIONS: self.versions, _POINTS: self.points}

    def continued_to(self, model: Tensors) -> Trajectory:
        """Returns the trajectory with the next version."""
        return self._with_point(sample(model, model))

    def continued_by(self, step: Sum) -> Trajectory:
        """Returns the trajectory with a next version that is this far from the present one."""
        return self._with_point(self.points[-1] + step)

    def _with_point(self, point: Sum) -> Trajectory:
        now = int(self.versions[-1]) + 1
        kept = [version % _spacing(now - version) == 0 for version in self.versions.tolist()]
        points = np.vstack([self.points[kept], point])
        return Trajectory(np.append(self.versions[kept], now), points)

    def ending_at(self, model: Tensors) -> Trajectory:
        """Returns the trajectory with these weights as the present version. A wrapper may have
        changed the weights that the strategy made.
        """
        return Trajectory(self.versions, np.vstack([self.points[:-1], sample(model, model)]))

    def change_since(self, age: float) -> Sum:
        """Returns the way from the model of ``age`` versions ago to the present one. Between two
        known versions, the path is taken to be straight.
        """
        version = max(0.0, self.versions[-1] - age)
        later = int(np.searchsorted(self.versions, version))
        start = self.points[later]
        if self.versions[later] > version:
            gap = self.versions[later] - self.versions[later - 1]
            start = start + (self.versions[later] - version) / gap * (
                self.points[later - 1] - start
            )
        way: Sum = self.points[-1] - start
        return way

    def point_at(self, age: float) -> Sum:
        """Returns the sample of the model of ``age`` versions ago."""
        point: Sum = self.points[-1] - self.change_since(age)
        return point

    def straightness(self, lap_versions: float) -> float:
        """Returns the factor for a gain: above 1 if the last two laps have about the same
        direction, and below 1 if the model has turned.
        """
        cosine = self.cosine(lap_versions)
        return 1.0 if cosine is None else 1 + (cosine - STRAIGHT) / 2

    def cosine(self, lap_versions: float) -> float | None:
        """Returns the cosine between the last two laps; None if one of them has no direction."""
        lap = self.change_since(lap_versions)
        earlier_lap = self.change_since(2 * lap_versions) - lap
        lengths = math.sqrt(dot(lap, lap)) * math.sqrt(dot(earlier_lap, earlier_lap))
        return dot(lap, earlier_lap) / lengths if 0 < lengths < math.inf else None


def part_ahead(delta: Sum, way: Sum) -> float:
    """Returns the part of a delta that remains after the model has gone this way."""
    square = dot(delta, delta)
    gone = dot(way, delta) / square if square else 0.0
    return 1 - min(1.0, gone) if gone > 0 else 1.0


def sample(tensors: Tensors, names: Iterable[str]) -> Sum:
    """Returns the watched values of a model or a delta. Each tensor counts in proportion to its
    size. names: those of the model's tensors.
    """
    if row := row_of(tensors):
        return row.sample
    sizes = {name: tensors[name].size for name in names if not is_non_trainable(name)}
    parts = [np.zeros(0)]
    for name, places, factor in watched(sizes):
        parts.append(tensors[name].take(places).astype(np.float64) * factor)
    return np.concatenate(parts)


def dot(first: Sum, second: Sum) -> float:
    """Returns the dot product. Unlike np.dot, a running sum has the same bits on every machine,
    which a replay needs.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        return float(np.cumsum(first * second)[-1]) if first.size else 0.0


def _spacing(age: int) -> int:
    """Returns the distance between the versions that are kept at this age, a power of two."""
    return 1 << max(0, age.bit_length() - 2)
