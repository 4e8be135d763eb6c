"""Finds settings of ``[aggregation]`` with which asynchronous training can diverge.

Clients that start from the same version send deltas that lead to about the same point. If their
updates fill several buffers, a strategy with fixed steps adds up several steps to this point.
"""

import logging

from fluffle.schemas import Experiment

_log = logging.getLogger(__name__)

#: If the steps from one version add up to 2 mean deltas, the model ends as far beyond the optimum
#: as it began before it; see benchmarks/defaults. Simulated devices answer at different times, and
#: fewer of them start from the same version.
MAX_STEPS = 2.0
MAX_STEPS_WITH_DEVICES = 2.5
#: Staler updates are not added up, so that a million clients need no million terms.
_MAX_STALENESS = 1000
#: Their papers use synchronous rounds, so people who name one of them often expect these.
_OF_ROUNDS = (
    *("fedavg", "fedavgm", "fedadagrad", "fedadam", "fedyogi"),
    *("fednova", "feddyn", "fedexp", "scaffold"),
)


def instability(experiment: Experiment, at_once: int) -> str | None:
    """Returns why the training can diverge if this many clients train at the same time, and what to
    set. Returns None if the settings are safe, or if nothing is known about the strategy.
    """
    table = experiment.aggregation
    if experiment.participation.mode == "cohort" or not table.has_quorum:
        return None
    steps = _steps(experiment, at_once, experiment.quorum)
    if steps < _limit(experiment) or at_once <= experiment.quorum:
        return None
    quorum = _safe_quorum(experiment, at_once)
    if quorum is None:
        remedy = "aggregation.server_learning_rate = 1 or less"
    else:
        remedy = f"aggregation.quorum = {quorum} or more"
    return (
        f"With {at_once} clients at the same time and a quorum of {experiment.quorum}, "
        f"{table.strategy} adds up {steps:.1f} steps towards the same point, so the training can "
        f"diverge. Set {remedy}, or remove aggregation.strategy."
    )


def lack_of_rounds(experiment: Experiment) -> str | None:
    """Returns what to set if only the default quorum makes a strategy of rounds asynchronous."""
    table = experiment.aggregation
    is_default = table.has_quorum and table.quorum is None
    is_partial = (
        experiment.participation.mode != "cohort" and experiment.quorum < experiment.in_flight
    )
    if not (table.strategy in _OF_ROUNDS and is_default and is_partial):
        return None
    return (
        f"{table.strategy} runs asynchronously: {experiment.in_flight} clients train, and each "
        f"version has {experiment.quorum} updates. For the rounds of its paper, set "
        'participation.mode = "cohort". Otherwise, choose aggregation.quorum.'
    )


def warn_if_unstable(experiment: Experiment, at_once: int) -> None:
    """Log a line if the training can diverge with this many clients at the same time, and one if it
    lacks the rounds that its strategy suggests.

    Papers use such settings, too. A run that does diverge gets a warning with this cause.
    """
    if (warning := instability(experiment, at_once)) is not None:
        _log.info("%s", warning)
    if (hint := lack_of_rounds(experiment)) is not None:
        _log.info("%s", hint)


def _limit(experiment: Experiment) -> float:
    return MAX_STEPS if experiment.devices is None else MAX_STEPS_WITH_DEVICES


def _steps(experiment: Experiment, at_once: int, quorum: int) -> float:
    """Returns the sum of the steps that updates from one version cause, in mean deltas."""
    oldest = min((at_once - 1) // quorum, _MAX_STALENESS)
    if experiment.max_staleness is not None:
        oldest = min(oldest, experiment.max_staleness)
    return sum(experiment.aggregation.step_length(tau) or 0.0 for tau in range(oldest + 1))


def _safe_quorum(experiment: Experiment, at_once: int) -> int | None:
    """Returns the smallest quorum that is safe; None if even a quorum of all clients is not."""
    safe = None
    for buffers in range(1, _MAX_STALENESS):
        quorum = -(-at_once // buffers)
        if _steps(experiment, at_once, quorum) >= _limit(experiment):
            break
        safe = quorum
    return safe
