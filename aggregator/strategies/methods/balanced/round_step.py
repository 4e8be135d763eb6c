"""The step of ``balanced``: a round's mean delta, with Nesterov's momentum.

A round begins at the model y, from which its clients train. A prime marks the last round::

    D = eta w (the round's mean delta)
    v = D + beta' v'
    x = y + D + beta v

If all clients answer, the mean is FedAvg's step. Of a late delta, it has only the part that is
still ahead of y. If most deltas arrive L rounds late, the model would swing, so
w = 1 / (1 + 1.5 L).

beta is w times ``FOLLOW_UP`` times the way that D goes on in the last round's direction, as a part
of |D'|. So there is less momentum when the steps shrink or bend. Sampled clients bend every step,
so the fewer clients train, the more only the length of D counts. The limit of beta begins at 0
and rises slowly, so that the momentum can overshoot by little more than the model is already ahead
of FedAvg. For this reason, clients can train from the very model that is measured and exported.
When a step turns back, there is no momentum, and the limit begins at 0 again. But late in a run,
noise turns many single steps while the model still has far to go. So the straighter the model's
path was in the last half of the run, the further a step may turn. This does not hold if the steps
usually turn back, because the momentum then only amplifies the noise of a few sampled clients.

A quorum or a deadline that the experiment sets can make a version before all clients had their
time. It is the model with which the round would end if no further update came. The round then goes
on, and the next version corrects D, until an update arrives that has trained such a version.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import astuple, dataclass, replace
from typing import NamedTuple, Self

import numpy as np

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Slots
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    is_non_trainable,
    server_step,
    with_model,
)
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.arithmetic.trajectory import Trajectory, dot, sample
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.schemas import Tensors
from fluffle.schemas.tensors import RECEIVED, Array, is_float

#: The limit of beta in the first rounds, and at last in all others.
MOST_MOMENTUM = (0.0, 0.1, 0.3, 0.55, 0.7, 0.8, 0.85, 0.9)
FOLLOW_UP = 1.5
#: Running statistics lag behind a fast model. With them, the limit rises only so much in a round.
STATISTICS_RISE = 1 / 3
#: The part of beta that remains if D is at a right angle to the last round's way, as noise is. It
#: changes by ``TURN`` for each unit of the cosine.
SIDEWAYS = 0.65
TURN = 4.0
#: From this round on, a quarter of the run has enough steps to average their noise.
DRIFT_ROUNDS = 12
#: A usual round is a mean over about so many.
USUAL_ROUNDS = 4
#: L is this quantile, because two of three deltas are often late without harm. Under a quorum,
#: as many can be late in every round, which does harm.
LAG_QUANTILE = 0.25
SPLIT_LAG_QUANTILE = 0.4

#: A thread has about seven temporary arrays of so many values. Longer ones are no faster.
_BLOCK = 2**16
_NUMBERS = "server/round/numbers"
#: Samples of y', y and D.
_SAMPLES = "server/round/samples"
#: The prefix of D, in a run whose rounds can have several versions.
_STEP = "server/d/"


@dataclass(frozen=True, slots=True)
class Numbers:
    """What the strategy knows of the newest version's round."""

    #: The round's number, the version that is its y, and how many versions the last round had.
    round: float = 0.0
    start: float = 0.0
    last_versions: float = 1.0
    beta: float = 0.0
    #: For how many rounds the steps have not turned back, before this round and with it.
    last_run: float = 0.0
    run: float = 0.0
    #: |D'|
    last_length: float = 0.0
    #: 1 if v has a delta that must not act again.
    drops_momentum: float = 0.0
    #: How much has answered in this round, how much usually does, and the divisor of D.
    turnout: float = 0.0
    usual_turnout: float = 0.0
    divisor: float = 0.0
    #: The usual cosine between D and the last round's way, before this round and with it.
    last_cosine: float = 0.0
    cosine: float = 0.0


class Mean(NamedTuple):
    """D, without eta."""

    #: Returns a slice of a tensor. ``carried`` times the D of the newest version is added to it.
    delta: Callable[[str, slice], Sum]
    sample: Sum
    #: The factor of beta.
    trust: float
    #: The part of all clients that train in a round.
    share: float = 1.0
    carried: float = 0.0
    #: As for ``server_step``.
    value: Callable[[str, slice], Sum] | None = None
    exact: Callable[[str], Array] | None = None
    terms: int = 1


@dataclass(frozen=True, slots=True)
class _Nesterov:
    """The server optimizer of one version."""

    has_step: bool
    rate: float = 1.0
    beta: float = 0.0
    #: That of the newest version.
    last_beta: float = 0.0
    begins_round: bool = True
    carried: float = 0.0

    def start(self) -> Mapping[str, float]:
        return {"v": 0.0, "d": 0.0} if self.has_step else {"v": 0.0}

    def apply(self, x: Sum, delta: Sum, slots: Slots) -> tuple[Sum, Slots]:
        d, before = self.rate * delta, slots["v"]
        if self.begins_round:
            v = self.last_beta * before + d
            x = x + d + self.beta * v
        else:
            d += self.carried * slots["d"]
            v = before + (d - slots["d"])
            x = x + (d - slots["d"]) + (self.beta * v - self.last_beta * before)
        return x, {"v": v, "d": d} if self.has_step else {"v": v}


def first_round(weights: Tensors, is_split: bool) -> State:
    """Returns the state at version 0. is_split: whether a round can have several versions."""
    start = sample(weights, weights)
    own = {_NUMBERS: np.array(astuple(Numbers())), _SAMPLES: np.array([start, start, 0 * start])}
    return with_model(weights, _Nesterov(is_split)) | Trajectory.starting_at(weights).state | own


def has_round_step(state: State) -> bool:
    """Returns whether ``first_round`` has made the first state of this run."""
    return _SAMPLES in state


@dataclass(frozen=True, slots=True)
class Round:
    """The round of the open buffer."""

    numbers: Numbers
    trajectory: Trajectory
    #: Samples of y', y, and of the D that the round has so far.
    last_start: Sum
    start: Sum
    step: Sum
    is_split: bool
    is_new: bool

    @classmethod
    def of(cls, state: State, stalenesses: Iterable[float]) -> Self:
        """stalenesses: those of the buffer's updates."""
        numbers = Numbers(*state[_NUMBERS].tolist())
        trajectory = Trajectory.of(state).ending_at(model_of(state))
        version = float(trajectory.versions[-1])
        last_start, start, step = np.asarray(state[_SAMPLES], np.float64)
        is_split = any(key.startswith(_STEP) for key in state)
        has_later_base = any(version - staleness > numbers.start for staleness in stalenesses)
        if version and (has_later_base or not is_split):
            numbers = Numbers(
                round=numbers.round + 1,
                start=version,
                last_versions=version - numbers.start,
                beta=numbers.beta,
                last_run=numbers.run,
                last_length=math.sqrt(dot(step, step)),
                last_cosine=numbers.cosine,
                usual_turnout=_usual(numbers.usual_turnout, numbers.turnout),
            )
            last_start, start, step = start, trajectory.points[-1], 0 * step
        return cls(numbers, trajectory, last_start, start, step, is_split, numbers.start == version)

    def base_of(self, staleness: float) -> Sum:
        """Returns the sample of the version from which an update has begun."""
        return self.trajectory.point_at(staleness)

    def lag_of(self, staleness: float) -> float:
        """Returns how many rounds an update is late, also a part of one."""
        base = float(self.trajectory.versions[-1]) - staleness
        return max(0.0, self.numbers.start - base) / self.numbers.last_versions

    def weight_for(self, lags: Iterable[tuple[float, float]]) -> float:
        """Returns w. lags: how many rounds each delta is late, with its weight."""
        lags = sorted(lags)
        quantile = SPLIT_LAG_QUANTILE if self.is_split else LAG_QUANTILE
        rest = quantile * math.fsum(weight for _, weight in lags)
        for lag, weight in lags:
            if (rest := rest - weight) <= 0:
                return 1 / (1 + 1.5 * lag)
        return 1.0

    def following(self, state: State, mean: Mean, rate: float, numbers: Numbers) -> State:
        """Returns the state of the next version. numbers: those of the round with this buffer."""
        step = rate * mean.sample + mean.carried * self.step
        beta, run, cosine = self._momentum(
            step, mean.share, STATISTICS_RISE if _has_statistics(state) else 1.0
        )
        beta *= 0.0 if numbers.drops_momentum else mean.trust
        optimizer = _Nesterov(self.is_split, rate, beta, numbers.beta, self.is_new, mean.carried)
        state = server_step(
            state, optimizer, mean.delta, mean.value, _BLOCK, mean.exact, mean.terms
        )
        state[_NUMBERS] = np.array(astuple(replace(numbers, beta=beta, run=run, cosine=cosine)))
        state[_SAMPLES] = np.array([self.last_start, self.start, step])
        return state | self.trajectory.continued_to(model_of(state)).state

    def _momentum(self, step: Sum, share: float, rise: float) -> tuple[float, float, float]:
        """Returns beta, and ``run`` and ``cosine`` as in ``Numbers``."""
        numbers = self.numbers
        way = self.start - self.last_start
        length = math.sqrt(dot(step, step))
        lengths = length * math.sqrt(dot(way, way))
        if not (0 < lengths < math.inf and numbers.last_length):
            return 0.0, 0.0, 0.0
        cosine = dot(step, way) / lengths
        usual = numbers.last_cosine + (cosine - numbers.last_cosine) / USUAL_ROUNDS
        goes_on = _goes_on(cosine + _goes_on(usual) * self._drift())
        run = min(len(MOST_MOMENTUM) - 1, goes_on * (numbers.last_run + rise))
        most = MOST_MOMENTUM[round(run)]
        ahead = length * max(0.0, 1 - share * (1 - cosine))
        return goes_on * min(most, FOLLOW_UP * ahead / numbers.last_length), run, usual

    def _drift(self) -> float:
        """Returns the cosine between the last two quarters of the path, if they go on."""
        if self.numbers.round < DRIFT_ROUNDS:
            return 0.0
        cosine = self.trajectory.cosine(float(self.trajectory.versions[-1]) / 4)
        return max(0.0, cosine or 0.0)


def _goes_on(cosine: float) -> float:
    return min(1.0, max(0.0, SIDEWAYS + TURN * cosine))


def _has_statistics(state: State) -> bool:
    values = ((key, a) for key, a in model_of(state).items() if is_non_trainable(key))
    return any(is_float(array) and not key.startswith(RECEIVED) for key, array in values)


def _usual(usual: float, turnout: float) -> float:
    """Returns a running mean in which each round counts by its size."""
    if not usual:
        return turnout
    return usual + (turnout - usual) * turnout / (turnout + USUAL_ROUNDS * usual)
