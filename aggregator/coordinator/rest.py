"""Decides when an endless run rests, and when it goes on.

The run has learnt the present data when the training loss of the sites that are there no longer
falls, although each has trained ``PATIENCE`` more times. If they report no loss, it has learnt them
when the model no longer moves in one direction. The run then publishes its newest version, keeps
the answers in the buffer, and makes no further version. So the sites are idle.

It goes on when a site has new data, or is new itself. A client that names no edition of its data
cannot say so while it is idle. With such a client, a rest lasts only ``LOOK_S``. With
``experiment.hold``, the run rests from its start, and nothing ends this rest.
"""

from math import fsum, inf

import numpy as np

from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.coordinator.roster import Roster
from fluffle.aggregator.coordinator.timers import Timers
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.arithmetic.trajectory import sample
from fluffle.schemas import Tensors
from fluffle.schemas.settings import ExperimentTable

PATIENCE = 5
#: The same if no site reports its loss.
PATIENCE_WITHOUT_LOSS = 30
#: The loss falls, or the model moves, if it changes by this part of itself.
LEAST_GAIN = 0.001
LOOK_S = 900.0


class Rest:
    """Follows the progress since the last change of the data. A restart ends a rest."""

    def __init__(self, table: ExperimentTable, roster: Roster, timers: Timers) -> None:
        self._is_allowed = table.is_endless
        self.is_held = bool(table.hold)
        self._roster = roster
        self._timers = timers
        #: When the present rest has begun; None while the run learns.
        self.since: float | None = 0.0 if self.is_held else None
        #: For each site that has counted: whether it tells of new data, and its trainings since the
        #: loss has last fallen.
        self._tells: dict[str, bool] = {}
        self._in_vain: dict[str, int] = {}
        #: Each site's loss times its examples, since the last change.
        self._losses: dict[str, float] = {}
        #: The lowest sum of these losses, and the sites whose sum it is.
        self._lowest = inf
        self._summed: set[str] = set()
        #: Samples of the model at the last progress and now, and the length of its way between.
        self._way: tuple[Sum, Sum, float] | None = None

    @property
    def until(self) -> float:
        """The time at which the present rest ends by itself."""
        if self.since is None or self.is_held or all(self._tells.values()):
            return inf
        return self.since + LOOK_S

    def goes_on(self, now: float) -> bool:
        """Returns whether the run rests now."""
        if now >= self.until:
            self.end(now)
        return self.since is not None

    def end(self, now: float) -> None:
        """Learn again, because some data are new."""
        if self.is_held:
            return
        if self.since is not None:
            self._timers.restart_deadline(now)
        self.since = None
        self._losses.clear()
        self._summed.clear()
        self._way = None
        self._in_vain = dict.fromkeys(self._in_vain, 0)

    def count(self, update: UpdateRecord, has_new_data: bool, now: float) -> None:
        """Note a site's update that counts."""
        if not self._is_allowed:
            return
        site = update.client
        if has_new_data or site not in self._tells:
            self.end(now)
        self._tells[site] = update.data_edition is not None
        self._in_vain.setdefault(site, 0)
        if (loss := update.metrics.get("loss")) is not None:
            self._losses[site] = loss * update.examples

    def note_training(self, site: str) -> None:
        """Note an answer, even an unusable one. A broken site must not keep the run awake."""
        if site in self._in_vain:
            self._in_vain[site] += 1

    def begin_if_learnt(self, model: Tensors, now: float) -> None:
        """Decide about the version that is published now."""
        if not self._is_allowed:
            return
        present = self._roster.among_any("asked", "working", "paused")
        losses = {site: loss for site, loss in self._losses.items() if site in present}
        fewest = min((times for site, times in self._in_vain.items() if site in present), default=0)
        is_over = fewest >= (PATIENCE if losses else PATIENCE_WITHOUT_LOSS)
        if self._has_fallen(losses) if losses else self._has_moved(model, is_over):
            self._in_vain = dict.fromkeys(self._in_vain, 0)
        elif is_over:
            self.since = now

    def _has_fallen(self, losses: dict[str, float]) -> bool:
        total = fsum(losses.values())
        if losses.keys() == self._summed and total + LEAST_GAIN * abs(total) >= self._lowest:
            return False
        self._lowest, self._summed = total, {*losses}
        return True

    def _has_moved(self, model: Tensors, is_over: bool) -> bool:
        """Follow the model. is_over: whether to judge its way, on which noise gets nowhere."""
        point = sample(model, model)
        start, last, length = self._way or (point, point, 0.0)
        length += float(np.linalg.norm(point - last))
        self._way = (point, point, 0.0) if is_over else (start, point, length)
        least = max(length / 2, LEAST_GAIN * float(np.linalg.norm(point)))
        return is_over and float(np.linalg.norm(point - start)) > least
