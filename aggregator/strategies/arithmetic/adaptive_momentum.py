"""The momentum of ``paced``. It is as strong as the model's path is straight.

A strategy computes a step u that is stable by itself. A *lap* is the number L of versions by which
its deltas lag behind the model. Then::

    m <- (1 - f / L) m;   x <- x + u + (k / L) m;   m <- m + u

    f = max(MIN_FRICTION, (1 - s) / (1 + s n / MANY_CLIENTS))

The *push* k is a constant of the strategy.

The *straightness* s is the cosine between the steps u of the last lap and those of the 1.5 laps
before, but at least 0. A path that slows down is about to arrive, so s is also multiplied by the
ratio of the two speeds if it is below 1. The two sums have no step in common, so noise alone gives
about s = 0. Then m lasts for one lap, and lengthens the steps by at most the part k. On a straight
path, it lengthens them by up to 20 k. If the last lap has gone against m, m restarts from 0.

n is the number of clients whose deltas make up the steps. The fewer they are, the more often a
straight path is only their drift, and the more the friction f holds the model back.

The strategy's ``Trajectory`` has only the steps u. With the momentum in it, the path would look
straight because of the momentum itself, and a delta would seem used up whenever the model is fast.

On a quadratic, let a training go the part h of the way to the optimum, and let the steps of a lap
add up to g mean deltas. With time in laps, the error has the modes exp(z t) with::

    z = -g h exp(-z) (1 + k / (z + f))

A flat direction, with a small h, is stable for every f as long as k < 1. Its error falls with
the root of h, where it would fall with h without momentum. With k = 0.4, a steep direction is
stable while g h < 1.17, and without momentum while g h < pi / 2. It swings with a period of about
five laps. This makes s = 0, so the strategies return to their shortest steps, with g of about 2/3.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Slots
from fluffle.aggregator.strategies.arithmetic.state_operations import with_model
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.arithmetic.trajectory import Trajectory, dot, sample
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.schemas import Tensors

#: Without friction, equal deltas would make the model faster without end.
MIN_FRICTION = 0.05
MANY_CLIENTS = 20
#: The straightness while the path is too short to tell.
FIRST_STRAIGHTNESS = 1.0
#: A longer time averages more noise away, but then a swing can look straight.
EARLIER_LAPS = 1.5

_SLOT = "m"
_PREFIX = f"server/{_SLOT}/"


@dataclass(frozen=True, slots=True)
class AdaptiveMomentum:
    """The server optimizer of one version. With the defaults, the momentum rests."""

    #: The part of m that remains, and the factor with which this part moves the model.
    kept: float = 1.0
    push: float = 0.0
    #: Whether the step u becomes a part of m.
    takes_step: bool = True

    @classmethod
    def of(
        cls, state: State, push: float, lap: float, straightness: float, clients: float
    ) -> AdaptiveMomentum:
        """Returns the optimizer that makes the next version from this state."""
        if dot(Trajectory.of(state).change_since(lap), _sample_of_momentum(state)) < 0:
            return cls(kept=0.0)
        friction = (1 - straightness) / (1 + straightness * clients / MANY_CLIENTS)
        return cls(max(0.0, 1 - max(MIN_FRICTION, friction) / lap), push / lap)

    def start(self) -> Mapping[str, float]:
        """Returns the initial momentum."""
        return {_SLOT: 0.0}

    def apply(self, x: Sum, delta: Sum, slots: Slots) -> tuple[Sum, Slots]:
        """Move the model by the step and by the momentum."""
        m = self.kept * slots[_SLOT]
        return x + delta + self.push * m, {_SLOT: m + delta if self.takes_step else m}

    def trajectory(self, before: State, after: State) -> Trajectory:
        """Returns the trajectory with the step u that this optimizer has applied to a state."""
        old, new = model_of(before), model_of(after)
        pushed = self.push * self.kept * _sample_of_momentum(before)
        return Trajectory.of(before).continued_by(sample(new, new) - sample(old, old) - pushed)


def with_momentum(weights: Tensors) -> State:
    """Returns the state at version 0: the model, its momentum and its trajectory."""
    return with_model(weights, AdaptiveMomentum()) | Trajectory.starting_at(weights).state


def straightness_of(trajectory: Trajectory, lap: float) -> float:
    """Returns s."""
    earlier_versions = min(EARLIER_LAPS * lap, float(trajectory.versions[-1]) - lap)
    if earlier_versions < 0.9:  # about one version, whatever the rounding of the lap
        return FIRST_STRAIGHTNESS
    last = trajectory.change_since(lap)
    earlier = (trajectory.change_since(lap + earlier_versions) - last) * (lap / earlier_versions)
    length, earlier_length = math.sqrt(dot(last, last)), math.sqrt(dot(earlier, earlier))
    divisor = earlier_length * max(length, earlier_length)
    if not 0 < divisor < math.inf:
        return 0.0
    return max(0.0, dot(last, earlier) / divisor)


def _sample_of_momentum(state: State) -> Sum:
    momentum = {k.removeprefix(_PREFIX): a for k, a in state.items() if k.startswith(_PREFIX)}
    return sample(momentum, momentum)
