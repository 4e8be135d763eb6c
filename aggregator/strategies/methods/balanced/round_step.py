"""The step of ``balanced``: a round's mean delta, with Nesterov's momentum.

A round begins at the model y, from which its clients train. A prime marks the last round::

    D = eta w (the round's mean delta)
    v = D + beta' v'
    x = y + D + beta v

If all clients answer, the mean is FedAvg's step. If most deltas arrive L rounds late, the model
would swing, so w = 1 / (1 + 1.5 L).

A momentum helps a descent on one loss, and harms much else that FedAvg can train. So beta is 0
unless the clients' training loss falls, has not swung, and D does not turn back. Then it rises
slowly. A run's first rounds gain the most from it, so there it rises fast while every round is
good, but stays low where the path bends or the loss changes steeply. An array without a negative
value never gets a momentum, because it may hold counts, variances or probabilities. Nor does a
model whose running statistics move: they would lag behind it, which no training loss shows.

A quorum or a deadline that the experiment sets can make a version before all clients had their
time. It is the model with which the round would end if no further update came. The round then goes
on, and the next version corrects D, until an update arrives that has trained such a version.

``benchmarks/defaults/ablation.py`` shows what gets worse without these rules.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from itertools import compress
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
from fluffle.schemas import ClientUpdate, Tensors
from fluffle.schemas.tensors import RECEIVED, Array, is_float

#: After n good rounds in a row, beta is m / (m + ``SLOWNESS``), up to ``MOST_MOMENTUM``.
#: m is n - 1. In the first rounds of a run, it is n^2 as long as all rounds have been good.
SLOWNESS = 4
MOST_MOMENTUM = 0.9
#: The losses of so many rounds are compared. So a run forgets the losses of data that have changed.
COMPARED_ROUNDS = 128
#: A step turns back if its cosine with the last round's way is below this.
SHARP_TURN = -0.5
#: In so many first rounds, beta is at most ``FOLLOW_UP`` times this cosine. Later, noise bends many
#: steps while the model still has far to go.
EARLY_ROUNDS = 12
FOLLOW_UP = 1.5
#: L is this quantile of the deltas' lags, and each round of it adds so much to the step's divisor.
#: With the median, short runs with a small quorum swing.
LAG_QUANTILE = 0.4
DAMPING = 1.5

#: A thread has about seven temporary arrays of so many values. Longer ones are no faster.
_BLOCK = 2**16
_NUMBERS = "server/round/numbers"
#: Samples of the model at the start of the last round and of this one, and of this round's step.
_SAMPLES = "server/round/samples"
#: The mean loss of each earlier round.
_LOSSES = "server/round/losses"
#: For each array, in the order of their names: whether it began the round without a negative value.
_UNSIGNED = "server/round/unsigned"
#: The prefix of the round's step so far, in a run whose rounds can have several versions.
_STEP = "server/d/"
#: The sum of the losses of the buffer's examples, and the number of these examples.
_NEW_LOSS = "buffer/loss"


@dataclass(frozen=True, slots=True)
class Numbers:
    """What the strategy knows of the newest version's round."""

    #: The round's number, its first version, and how many versions the last round had.
    round: float = 0.0
    start: float = 0.0
    last_versions: float = 1.0
    #: The factor of the momentum in the newest version.
    beta: float = 0.0
    #: How many rounds in a row were good for a momentum, before this round and with it.
    last_streak: float = 0.0
    streak: float = 0.0
    #: 1 if the momentum contains a delta that must not act again, else 0.
    drops_momentum: float = 0.0
    #: The examples that have answered in this round and in a usual one, and the divisor of their
    #: sum. Only a run that remembers no deltas has these.
    turnout: float = 0.0
    usual_turnout: float = 0.0
    divisor: float = 0.0
    #: The sum of the losses of this round's examples, and how many examples have one.
    loss: float = 0.0
    with_loss: float = 0.0

    @property
    def mean_loss(self) -> list[float]:
        """The round's mean loss, or nothing if no client has reported one."""
        return [self.loss / self.with_loss] if self.with_loss else []


class Mean(NamedTuple):
    """The round's mean delta, after the damping for late deltas."""

    #: Returns a slice of a tensor. ``carried`` times the round's step so far is added to it.
    delta: Callable[[str, slice], Sum]
    sample: Sum
    allows_momentum: bool = True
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
    #: The factor of the momentum in the version before.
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
    own = {
        _NUMBERS: np.array(astuple(Numbers())),
        _SAMPLES: np.array([start, start, 0 * start]),
        _LOSSES: np.zeros(0),
        _UNSIGNED: _unsigned(weights),
    }
    return with_model(weights, _Nesterov(is_split)) | Trajectory.starting_at(weights).state | own


def note_loss(state: State, update: ClientUpdate) -> None:
    """Add an update's training loss to the open buffer, if it has one."""
    if (loss := update.metrics.get("loss")) is not None:
        total, examples = state.get(_NEW_LOSS, np.zeros(2)).tolist()
        state[_NEW_LOSS] = np.array([total + loss * update.examples, examples + update.examples])


@dataclass(frozen=True, slots=True)
class Round:
    """The round of the open buffer."""

    numbers: Numbers
    trajectory: Trajectory
    #: Samples of the model at the start of the last round and of this one, and of the step so far.
    last_start: Sum
    start: Sum
    step: Sum
    #: The mean loss of each earlier round.
    losses: list[float]
    is_split: bool
    is_new: bool

    @classmethod
    def of(cls, state: State, stalenesses: Iterable[float]) -> Self:
        """Returns the round to which a buffer with these stalenesses belongs."""
        numbers = Numbers(*state[_NUMBERS].tolist())
        trajectory = Trajectory.of(state).ending_at(model_of(state))
        version = float(trajectory.versions[-1])
        last_start, start, step = np.asarray(state[_SAMPLES], np.float64)
        losses = state[_LOSSES].tolist()
        is_split = any(key.startswith(_STEP) for key in state)
        has_later_base = any(version - staleness > numbers.start for staleness in stalenesses)
        if version and (has_later_base or not is_split):
            losses = (losses + numbers.mean_loss)[-COMPARED_ROUNDS:]
            numbers = Numbers(
                round=numbers.round + 1,
                start=version,
                last_versions=version - numbers.start,
                beta=numbers.beta,
                last_streak=numbers.streak,
                usual_turnout=_usual(numbers.usual_turnout, numbers.turnout),
            )
            last_start, start, step = start, trajectory.points[-1], 0 * step
        loss, examples = state.get(_NEW_LOSS, np.zeros(2)).tolist()
        numbers = replace(numbers, loss=numbers.loss + loss, with_loss=numbers.with_loss + examples)
        is_new = numbers.start == version
        return cls(numbers, trajectory, last_start, start, step, losses, is_split, is_new)

    @property
    def is_descent(self) -> bool:
        """Whether the clients report a loss, and it behaves like that of a descent so far."""
        losses = self.losses + self.numbers.mean_loss
        has_fallen = not self.losses or _falls(losses)
        return bool(self.numbers.with_loss) and has_fallen and not _has_swung(losses)

    def base_of(self, staleness: float) -> Sum:
        """Returns the sample of the version from which an update has begun."""
        return self.trajectory.point_at(staleness)

    def lag_of(self, staleness: float) -> float:
        """Returns how many rounds an update is late, also a part of one."""
        base = float(self.trajectory.versions[-1]) - staleness
        return max(0.0, self.numbers.start - base) / self.numbers.last_versions

    def following(self, state: State, mean: Mean, rate: float, numbers: Numbers) -> State:
        """Returns the state of the next version. numbers: those of the round with this buffer."""
        step = rate * mean.sample + mean.carried * self.step
        cosine = _cosine(step, self.start - self.last_start)
        is_good = self.losses and self.is_descent and cosine >= SHARP_TURN
        model = model_of(state)
        streak = numbers.last_streak + 1 if is_good else 0.0
        has_momentum = streak and mean.allows_momentum and not numbers.drops_momentum
        beta = self._beta(streak, cosine) if has_momentum else 0.0
        optimizer = _Nesterov(self.is_split, rate, beta, numbers.beta, self.is_new, mean.carried)
        # Without a momentum, all arrays have the same step, so the model need not be scanned.
        is_scanned = self.is_new and (self.is_split or beta or numbers.beta)
        unsigned = _unsigned(model) if is_scanned else state[_UNSIGNED]
        plain = replace(optimizer, beta=0.0, last_beta=0.0)
        others = dict.fromkeys(compress(sorted(model), unsigned), plain)
        state = server_step(
            state, optimizer, mean.delta, mean.value, _BLOCK, mean.exact, mean.terms, others
        )
        if _statistics_move(model, model_of(state)):
            streak = -1.0  # so the next round does not count either
        state[_NUMBERS] = np.array(astuple(replace(numbers, beta=beta, streak=streak)))
        state[_SAMPLES] = np.array([self.last_start, self.start, step])
        state[_LOSSES] = np.array(self.losses, np.float64)
        state[_UNSIGNED] = unsigned
        return state | self.trajectory.continued_to(model_of(state)).state

    def _beta(self, streak: float, cosine: float) -> float:
        is_early = self.numbers.round < EARLY_ROUNDS
        rise = streak * streak if is_early and streak == self.numbers.round else streak - 1
        beta = min(MOST_MOMENTUM, rise / (rise + SLOWNESS))
        if not is_early:
            return beta
        flatness = _flatness(self.losses[-1], *self.numbers.mean_loss)
        return min(beta, FOLLOW_UP * max(0.0, cosine), flatness)


def _cosine(step: Sum, way: Sum) -> float:
    """Compares only the weights that the step changes, because top-k takes them in turns."""
    way = way * (step != 0)
    lengths = math.sqrt(dot(step, step) * dot(way, way))
    return dot(step, way) / lengths if lengths else 0.0


def _flatness(last_loss: float, loss: float) -> float:
    """Returns the squared ratio of two losses, from 0 to 1. If it is small, FedAvg is about to
    arrive, or a game's loss passes through 0. A momentum would carry both too far.
    """
    low, high = sorted((abs(last_loss), abs(loss)))
    ratio = low / high if high else 1.0
    return ratio * ratio


def _falls(losses: Sequence[float]) -> bool:
    """Returns whether the last quarter of these losses is lower than any quarter before it. Single
    rounds would say little, because they may have different clients.
    """
    length = max(1, len(losses) // 4)
    sums = [sum(losses[end - length : end]) for end in range(length, len(losses) + 1)]
    return len(sums) > length and all(sums[-1] < earlier for earlier in sums[:-length])


def _has_swung(losses: Sequence[float]) -> bool:
    """Returns whether the loss has once risen three times in a row, each time by more than its
    noise. The loss of a model that circles does so, because a momentum widens the circles.
    """
    changes = np.diff(losses)
    if len(changes) < 3:
        return False
    rises = changes > np.median(np.abs(np.diff(changes)))
    return bool((rises[:-2] & rises[1:-1] & rises[2:]).any())


def damping(lags: Iterable[tuple[float, float]]) -> float:
    """Returns the factor that shortens a step of late deltas.

    lags: how many rounds each delta is late, with its weight.
    """
    lags = sorted(lags)
    rest = LAG_QUANTILE * math.fsum(weight for _, weight in lags)
    for lag, weight in lags:
        if (rest := rest - weight) <= 0:
            return 1 / (1 + DAMPING * lag)
    return 1.0


def _statistics_move(before: Tensors, after: Tensors) -> bool:
    keys = (key for key in before if is_non_trainable(key) and not key.startswith(RECEIVED))
    return any(is_float(after[key]) and not np.array_equal(before[key], after[key]) for key in keys)


def _unsigned(model: Tensors) -> Array:
    return np.array([not model[key].size or model[key].min() >= 0 for key in sorted(model)], bool)


def _usual(usual: float, turnout: float) -> float:
    """Returns the mean of the usual number of examples and a round's, each weighted by itself."""
    return (usual * usual + turnout * turnout) / (usual + turnout) if usual else turnout
