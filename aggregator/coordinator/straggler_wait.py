"""Names the slow clients for which a version waits, so that they count by their examples.

A training may fall a certain number of versions behind: the *allowance*. If the clients that have
reached it hold a large share of the examples, the next version waits, and the fast clients pause.
No rule here measures seconds.

If a client's last update stands in for it, the allowance is ``LAPS`` trainings of a usual client.
In a long run, it is about a twentieth of the run, unless clients may send only a limited number of
updates. Otherwise, a client that hangs in its first training would stop such a run for minutes.
Without such a memory, a client loses weight as soon as it misses its next turn. So this is the
allowance, and a much smaller share is enough.
"""

from collections.abc import Collection
from math import inf

from fluffle.aggregator.coordinator.state import Run, has_pace
from fluffle.aggregator.strategies.effective_weights import LARGE_SHARE
from fluffle.schemas import Experiment
from fluffle.schemas.wire.field_types import is_site

LAPS = 3
#: The share of the examples that may be behind without a memory.
SMALL_SHARE = 0.05
#: The allowance lets a large client answer about this many times in a run.
_ANSWERS = 20
#: The run's versions count in whole steps, so that a somewhat longer run begins in the same way.
_STEP = 200


def straggler_allowance(experiment: Experiment, is_rationed: bool = False) -> float:
    """Returns the allowance of a run with a memory; inf if its strategy follows a paper."""
    if not has_pace(experiment):
        return inf
    versions = 0 if is_rationed else experiment.experiment.versions // _STEP * _STEP
    return max(LAPS * experiment.in_flight / experiment.quorum, versions / _ANSWERS)


def far_behind(run: Run) -> list[str]:
    """Returns the clients that owe an answer, and have used up their allowance."""
    allowance, _ = _limits(run)
    answered = run.buffer.held.clients
    groups = run.roster.among("asked"), run.roster.among("working")
    last = run.version - allowance
    late = [name for group in groups for name, client in group.items() if client.began <= last]
    return [name for name in (*late, *run.roster.among("new")) if name not in answered]


def are_too_many(run: Run, names: Collection[str]) -> bool:
    """Returns whether the next version must wait for these clients that are far behind."""
    roster = run.roster
    if not (run.version or run.rules.has_rounds):
        return len(run.buffer.held.clients) == 1  # a first update is compared with another's
    # A site's size is unknown until its first update, so until then it can hold others up alone.
    sites = [roster[name] for name in names if is_site(name)]
    if any(roster.sizes) and any(site.state != "new" and not site.examples for site in sites):
        return True
    _, share = _limits(run)
    return roster.examples(names) >= share * roster.usual_examples * run.experiment.everybody


def _limits(run: Run) -> tuple[float, float]:
    """Returns the allowance, and the share of the examples that may have used it up."""
    experiment = run.experiment
    allowance, share = straggler_allowance(experiment, run.is_rationed), LARGE_SHARE
    if not run.rules.has_rounds:
        return allowance if run.version else 0, share
    if not run.buffer.remembers:
        allowance, share = experiment.everybody / experiment.quorum - 1, SMALL_SHARE
    if (limit := experiment.max_staleness) is not None and limit <= allowance:
        allowance, share = limit, SMALL_SHARE  # a later update would be rejected
    trainings = experiment.dp_sgd and experiment.dp_sgd.trainings
    updates = experiment.experiment.versions * experiment.quorum
    if trainings and trainings * experiment.everybody < updates:
        allowance = 0  # the slow clients would later train alone, against the others' old noise
    return allowance, share
