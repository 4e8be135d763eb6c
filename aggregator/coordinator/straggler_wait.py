"""Names the slow clients for which a version waits, so that they count by their examples.

A training may fall a certain number of versions behind: the *allowance*. If the clients that have
reached it hold a large share of the examples, the next version waits, and the fast clients pause.
No rule here measures seconds.

If a client's last update stands in for it, the allowance is three trainings of a usual client. In a
run of 200 versions or more, it is at least about a twentieth of the run, unless clients may send
only a limited number of updates. Without such a memory, a client loses weight as soon as it misses
its next turn. So this is the allowance, and a much smaller share is enough.

The size of a site is unknown until its first update, so until then it can hold others up alone.
"""

import math
from collections.abc import Callable, Iterable, Mapping

from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.coordinator.roster import Client
from fluffle.aggregator.strategies.effective_weights import LARGE_SHARE
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Experiment
from fluffle.schemas.consistency.selection_and_trigger import UNIFORM
from fluffle.schemas.wire.field_types import is_site

#: The smallest allowance, in trainings of a usual client.
LAPS = 3
#: The share of the examples that may be behind without a memory.
SMALL_SHARE = 0.05
#: The allowance lets a large client answer about this many times in a run.
_ANSWERS = 20
#: The run's versions count in whole steps, so that a somewhat longer run begins in the same way.
_STEP = 200
#: Each look costs time for every client at work, so there are at most so many in a training's time.
_LOOKS = 200


def straggler_allowance(experiment: Experiment, is_rationed: bool = False) -> float:
    """Returns the allowance of a run with a memory; inf if its strategy follows a paper.

    is_rationed: whether a site may send only a limited number of updates.
    """
    if not (experiment.has_rounds or _has_pace(experiment)):
        return math.inf
    least = LAPS * experiment.in_flight / experiment.quorum
    versions = 0 if is_rationed else experiment.experiment.versions // _STEP * _STEP
    return max(least, versions / _ANSWERS)


def _has_pace(experiment: Experiment) -> bool:
    """Returns whether this is a run of ``paced`` whose keys leave the pace to the strategy."""
    participation = experiment.participation
    return (
        experiment.aggregation.strategy == "paced"
        and experiment.awaits_trainings
        and (participation.mode, participation.selection) == ("concurrent", UNIFORM)
        and experiment.aggregation.quorum is None
        and experiment.privacy is None
        and experiment.has_own_speeds
        and experiment.everybody <= 500
    )


class StragglerWait:
    """Knows the clients' sizes, and how far a client may be behind."""

    SAVED = saved_fields("has_waited", "_examples", "_total")

    def __init__(
        self, experiment: Experiment, known: Iterable[UpdateRecord], remembers: Callable[[], bool]
    ) -> None:
        """remembers: returns whether the strategy has each client's last update."""
        self._experiment = experiment
        self._remembers = remembers
        is_rationed = experiment.has_rounds and experiment.dp_sgd is not None
        self._allowance = straggler_allowance(experiment, is_rationed)
        trainings = experiment.dp_sgd.trainings if experiment.dp_sgd else None
        updates = (trainings or math.inf) * experiment.everybody
        self._trainings_end_run = updates < experiment.experiment.versions * experiment.quorum
        self._examples: dict[str, int] = {}
        #: The number of the known sizes, and their sum.
        self._total = 0, 0
        #: Whether the allowance has had an effect on this run.
        self.has_waited = False
        for update in known:
            self.note_examples(update.client, update.examples)

    def looks_at(self, version: int) -> bool:
        """Returns whether the version after this one may wait."""
        every = 1 + self._experiment.in_flight // (_LOOKS * self._experiment.quorum)
        return self._allowance < math.inf and version % every == 0

    def note_rationed(self) -> None:
        """Note that a site's approval or privacy budget limits its updates."""
        self._allowance = straggler_allowance(self._experiment, is_rationed=True)

    def note_examples(self, client: str, examples: int) -> None:
        """Note how many examples a client trains on."""
        if self._allowance < math.inf and self._experiment.privacy is None:
            others = self._sum() - self._examples.get(client, 0)
            self._examples[client] = examples
            self._total = len(self._examples), others + examples

    def examples(self, client: str) -> float:
        """A client of unknown size is taken to be like the others. With ``[privacy]``, all are."""
        return self._examples.get(client) or self._usual()

    def total(self, clients: Iterable[str]) -> float:
        """Returns the sum of these clients' ``examples``, which does not depend on their order."""
        known, usual = self._examples, self._usual()
        return math.fsum([known.get(client) or usual for client in clients])

    def awaited(self, version: int, missing: Mapping[str, Client], answered: int) -> list[str]:
        """answered: the number of clients in the buffer."""
        experiment = self._experiment
        if version == 0 and not experiment.has_rounds:
            # A client's first update can only be compared with that of another.
            return list(missing) if answered == 1 else []
        allowance, share = self._allowance, LARGE_SHARE
        if experiment.has_rounds and not self._remembers():
            allowance, share = experiment.everybody / experiment.quorum - 1, SMALL_SHARE
        limit = experiment.max_staleness
        if experiment.has_rounds and limit is not None and limit <= allowance:
            allowance, share = limit, SMALL_SHARE  # a later update would be rejected
        if experiment.has_rounds and self._trainings_end_run:
            allowance = 0  # the slow clients would later train alone, against the others' old noise
        behind = {
            name: one
            for name, one in missing.items()
            if one.state == "new" or version - one.began >= allowance
        }
        held = sum(self._may_hold(name, one) for name, one in behind.items())
        return list(behind) if held >= share * self._usual() * experiment.everybody else []

    def _may_hold(self, name: str, client: Client) -> float:
        is_unknown = is_site(name) and client.state != "new" and name not in self._examples
        return math.inf if is_unknown and self._examples else self.examples(name)

    def _usual(self) -> float:
        return self._sum() / len(self._examples) if self._examples else 1.0

    def _sum(self) -> int:
        count, total = self._total  # a stored checkpoint may have the sizes without their sum
        return total if count == len(self._examples) else sum(self._examples.values())
