"""Oort. Lai, Zhu, Madhyastha, Chowdhury: Oort: Efficient Federated Learning via Guided Participant
Selection, arXiv 2010.06081, Algorithm 1 and equation 1::

    U(i)    = |B_i| sqrt(1 / |B_i| sum_{k in B_i} Loss(k)^2)
    Util(i) = min(U(i), the 95th percentile of U) + sqrt(0.1 log R / L(i))
    Util(i) = Util(i) (T / D(i))^alpha   where T < D(i)
    exploit: n = (1 - eps) K clients that have counted, at random in proportion to Util. Clients
             are left out if their Util is below c times the n-th largest Util
    explore: K - n clients that have not counted yet
    T <- T + Delta  where sum U(R - 2W : R - W) > sum U(R - W : R)

K is the number of clients to choose, B_i the examples of client i, R the number of the next
version, L(i) the last version in which client i counted, D(i) the duration of its turn in seconds,
and U(R) the sum of the utilities of a version's updates. eps starts at 0.9, is multiplied by 0.98
after each version, and is never below 0.2.

Fluffle differs from the paper in some points. Normally, a client sends the mean of its examples'
losses, and not their root mean square. But a client may send the root mean square as the metric
``loss_rms``. If losses differ, the mean of the losses is smaller than the root mean square. New
clients are explored uniformly, because their speed is not known. A share of K may not be a whole
number, for example if clients are chosen one by one. The share is then rounded up or down at
random, and is right on average. Unlike Fluffle, the authors' program also scales U to [0, 1], takes
T from percentiles, and no longer selects clients that were selected often.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Annotated

import numpy as np
from pydantic import Field

from fluffle.aggregator.selections.base import Counted, Moment, Selection, loss_of
from fluffle.schemas import Experiment
from fluffle.schemas.table_base import Fraction, NonNegative, Positive, Table

#: The factor in the temporal uncertainty, sqrt(0.1 log R / L(i)).
_UNCERTAINTY = 0.1
_CLIP_AT = 95


class OortParameters(Table):
    """The keys of ``participation.selection_parameters`` for the selection ``oort``."""

    #: The first value of T, and the number by which T grows (Delta), both in seconds. Required.
    pacer_step_s: Positive
    #: The pacer compares the last W versions with the W versions before them.
    window: Annotated[int, Field(ge=1)] = 20
    #: The penalty for slow clients (alpha).
    penalty: NonNegative = 2.0
    #: eps, the share of new clients: its first value, its factor per version, and its smallest
    #: value.
    exploration: Annotated[float, Field(ge=0, le=1)] = 0.9
    exploration_decay: Fraction = 0.98
    exploration_least: Annotated[float, Field(ge=0, le=1)] = 0.2
    #: Clients below this share of the cut-off utility are not chosen (c).
    cut_off: Fraction = 0.95


class Oort(Selection):
    """Chooses mostly fast clients with large losses, and some clients that have no counted
    update yet.
    """

    def __init__(self, **parameters: float) -> None:
        """parameters: the keyword arguments of ``OortParameters``."""
        self.parameters = OortParameters.model_validate(parameters)
        #: The duration in seconds above which a client counts as slow (T).
        self.preferred_s = self.parameters.pacer_step_s
        self._epsilon = self.parameters.exploration
        self._utility: dict[str, float] = {}
        self._duration_s: dict[str, float] = {}
        self._last: dict[str, int] = {}
        #: U(R) of the last 2 W versions.
        self._sums: list[float] = []

    def observe(self, version: int, counted: Sequence[Counted]) -> None:
        """Record the losses and durations of the clients, and adapt T, the duration above which a
        client counts as slow.
        """
        total = 0.0
        for update in counted:
            loss = update.metrics.get("loss_rms")
            utility = update.examples * (loss_of(update, "oort") if loss is None else loss)
            self._utility[update.client] = utility
            self._duration_s[update.client] = update.duration_s
            self._last[update.client] = version
            total += utility
        window = self.parameters.window
        self._sums = [*self._sums, total][-2 * window :]
        full = len(self._sums) == 2 * window
        if full and sum(self._sums[:window]) > sum(self._sums[window:]):
            self.preferred_s += self.parameters.pacer_step_s
        least = self.parameters.exploration_least
        decayed = self.parameters.exploration_decay
        self._epsilon = max(self._epsilon * decayed, min(least, self.parameters.exploration))

    def check(self, experiment: Experiment) -> None:
        """Oort depends on durations, which the seed does not determine. Raises: ValueError if
        the run must be repeatable.
        """
        if experiment.aggregation.deterministic:
            raise ValueError(
                "oort selects clients by the duration of their turns, which differs in each run. "
                "Remove aggregation.deterministic, or choose another participation.selection."
            )

    def utilities(self, names: Sequence[str], version: int) -> dict[str, float]:
        """Returns how useful an update of each client would be for the next version (Util). At
        least one update of each of these clients was counted.
        """
        if not names:
            return {}
        most = float(np.percentile(list(self._utility.values()), _CLIP_AT))
        found = {}
        for name in names:
            uncertainty = math.sqrt(_UNCERTAINTY * math.log(version) / self._last[name])
            util = min(self._utility[name], most) + uncertainty
            took = self._duration_s[name]
            if took > self.preferred_s:
                util *= (self.preferred_s / took) ** self.parameters.penalty
            found[name] = util
        return found

    def choose(self, moment: Moment, size: int) -> Sequence[str]:
        """Choose some clients with counted updates, by their utility, and some clients without
        counted updates. If one of these two groups is too small, choose more clients from the other
        group.
        """
        rng = moment.generator()
        explored = [name for name in moment.candidates if name in self._utility]
        fresh = [name for name in moment.candidates if name not in self._utility]
        wanted = (1 - self._epsilon) * size
        exploit = math.floor(wanted) + int(rng.random() < wanted % 1)
        exploit = min(len(explored), max(exploit, size - len(fresh)))
        utilities = self.utilities(explored, moment.version + 1)
        chosen = _by_utility(utilities, exploit, self.parameters.cut_off, rng)
        explore = min(len(fresh), size - len(chosen))
        if explore:
            chosen += map(str, rng.choice(fresh, size=explore, replace=False))
        return sorted(chosen, key=int)


def _by_utility(
    utilities: Mapping[str, float], size: int, share: float, rng: np.random.Generator
) -> list[str]:
    if not size:
        return []
    ranked = sorted(utilities, key=lambda name: -utilities[name])
    least = share * utilities[ranked[size - 1]]
    names = [name for name in ranked if utilities[name] >= least]
    weights = np.array([utilities[name] for name in names], np.float64)
    if np.count_nonzero(weights) < size:  # too few clients have a loss above 0
        weights = np.ones_like(weights)
    drawn = rng.choice(names, size=size, replace=False, p=weights / weights.sum())
    return [str(name) for name in drawn]
