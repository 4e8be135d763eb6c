"""All that the coordinator knows about a run. Its other modules are functions of a ``Run``."""

from dataclasses import dataclass
from itertools import chain
from math import inf
from pathlib import Path
from typing import ClassVar, Literal

from fluffle.aggregator.coordinator.admission import UpdateAdmission
from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.client_selector import Selector
from fluffle.aggregator.coordinator.cohort_turns import CohortTurns
from fluffle.aggregator.coordinator.concurrent_turns import ConcurrentTurns
from fluffle.aggregator.coordinator.dispatcher import Dispatcher
from fluffle.aggregator.coordinator.early_stopping import EarlyStopping
from fluffle.aggregator.coordinator.effects import ResumeState
from fluffle.aggregator.coordinator.failed_trainings import FailedTrainings
from fluffle.aggregator.coordinator.hang_detection import HangDetector
from fluffle.aggregator.coordinator.liveness import LivenessTracker
from fluffle.aggregator.coordinator.rest import Rest
from fluffle.aggregator.coordinator.site_metric_means import SiteMeans
from fluffle.aggregator.coordinator.suspects import Suspects
from fluffle.aggregator.coordinator.timers import Timers
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.aggregator.coordinator.version_decision import DecisionRules, Wait
from fluffle.aggregator.coordinator.worker_failures import WorkerFailures
from fluffle.aggregator.coordinator.workers import Workers
from fluffle.aggregator.strategies.base import Strategy, default_algorithm, listener_of
from fluffle.aggregator.strategies.extras import exchanges_extras, takes_any_extras
from fluffle.aggregator.triggers.registry import make_trigger
from fluffle.base.checkpoint_fields import Saved, saved_fields
from fluffle.schemas import Evaluation, Experiment, Plan, RunStamp
from fluffle.schemas.consistency.selection_and_trigger import UNIFORM
from fluffle.schemas.metrics.site_metrics import EVALUATOR
from fluffle.schemas.tables.aggregation import ROBUST
from fluffle.schemas.tables.update_steps import Noise

Phase = Literal["initialising", "running", "finishing", "done"]
#: A run's last status, such as "finished" or "failed", and the sentence that says why.
StopReason = tuple[str, str]


@dataclass(frozen=True)
class Rules:
    """What follows from the experiment, and never changes during an aggregator's life."""

    decision: DecisionRules
    uses_trigger: bool
    min_updates: int
    has_rounds: bool
    has_grace: bool
    #: Whether a version waits for clients that are far behind, and whether it knows their sizes.
    waits_for_slow: bool
    weighs_clients: bool
    is_masked: bool
    #: Whether the strategy wants to receive evaluations.
    strategy_listens: bool
    #: As in ``RunContext``.
    is_shortened: bool
    #: Why no site may make version 0, or "".
    why_not_from_sites: str


@dataclass
class Round:
    """The work on the next version."""

    SAVED: ClassVar[Saved] = saved_fields(
        _opened="opened", _answered_at="answered_at", _has_fresh="has_fresh", _judged="judged",
        _queue_moved_at="queue_moved_at", _began=None, _usual_s=None, _recent_s=None,
        _answered=None, _examples=None,
    )  # fmt: skip

    #: When it has begun. None until this leader has a version.
    opened: float | None = None
    #: Whether a client has trained the round's version. Without this condition, two halves of the
    #: sites could end each other's rounds, and always be late.
    has_fresh: bool = False
    #: The number of clients at work, the quorum and the wait, when it was last told to wait.
    judged: tuple[int, bool, tuple[object, ...]] | None = None
    #: How often its version was published anew. A site answers each time until its update is held.
    attempt: int = 0
    missed_deadlines: int = 0
    has_site_failed: bool = False
    #: When this leader has last counted an update, and when a turn has last left the queue.
    answered_at: float = -inf
    queue_moved_at: float = -inf

    def following(self, now: float) -> Round:
        """Returns the round of a version that is made now."""
        return Round(now, answered_at=self.answered_at, queue_moved_at=self.queue_moved_at)


class KnownEvaluations:
    """The newest evaluation, and those that the strategy has not received yet."""

    def __init__(self, experiment: Experiment, checkpoint: ResumeState) -> None:
        self.newest: Evaluation | None = None
        #: The first version that was measured on the present data.
        self.compared_from = checkpoint.compared_from
        current = [one for one in checkpoint.evaluations if one[0] >= self.compared_from]
        self.stopping = EarlyStopping(experiment.experiment, current, checkpoint.yardstick)
        #: The highest version that has a result.
        self.evaluated = max((version for version, _ in checkpoint.evaluations), default=-1)
        self.site_means = SiteMeans(experiment.residents, checkpoint)
        self.newest_for_strategy = checkpoint.heard
        self.for_strategy = list(checkpoint.unheard)


class Run:
    """A run's settings, its newest version, its clients, and what it has for the next version.

    The arguments are those of ``Coordinator``.
    """

    def __init__(
        self,
        experiment: Experiment,
        strategy: Strategy,
        stamp: RunStamp,
        checkpoint: ResumeState,
        selector: Selector | None,
        helper_key: str | None,
        code: Path | None,
        is_shortened: bool,
        has_study: bool,
    ) -> None:
        self.experiment = experiment
        self.strategy = strategy
        self.stamp = stamp
        self.trigger = make_trigger(experiment, code)
        extras = exchanges_extras(strategy)
        self.plan = plan = Plan.of(
            experiment, strategy.sends, default_algorithm(strategy), helper_key, code, extras=extras
        )
        self.selector = selector = selector or Selector(experiment)
        for version, records in checkpoint.history:
            selector.observe(version, records)
        strategy_decides = hasattr(strategy, "due_at")
        waits_for_slow = has_pace(experiment)
        self.rules = Rules(
            DecisionRules.of(experiment, strategy_decides),
            # A secretly sampled version waits for its whole cohort.
            uses_trigger=not (strategy_decides or experiment.samples_secretly),
            min_updates=experiment.min_updates,
            has_rounds=experiment.has_rounds,
            has_grace=experiment.has_grace,
            waits_for_slow=waits_for_slow,
            weighs_clients=waits_for_slow and experiment.privacy is None,
            is_masked=experiment.secure_aggregation is not None,
            strategy_listens=listener_of(strategy) is not None,
            is_shortened=is_shortened,
            why_not_from_sites=_why_not_from_sites(experiment, has_study),
        )

        # ---- the run so far
        self.phase: Phase = "running" if checkpoint.state is not None else "initialising"
        #: The newest version, and the updates in all versions.
        self.version = checkpoint.version
        self.updates = checkpoint.updates
        self.evaluations = KnownEvaluations(experiment, checkpoint)
        #: Whether an evaluator is known to take part.
        self.has_evaluator = checkpoint.yardstick == EVALUATOR
        self.ending: StopReason = ("", "")
        self.timers = Timers(experiment, checkpoint.elapsed_s)

        # ---- version 0
        self.asks_sites = False
        #: The workers that could not make it.
        self.failed_initialisers: set[str] = set()

        # ---- the next version
        # Sums of masked updates are the same in any order.
        in_client_order = experiment.aggregation.deterministic and not self.rules.is_masked
        self.buffer = Buffer(strategy, checkpoint, in_client_order, experiment.quorum)
        has_fresh = any(not record.staleness for record in checkpoint.buffered)
        self.round = Round(has_fresh=has_fresh, attempt=checkpoint.attempt)
        #: What it waits for. None if the run makes no version now.
        self.wait: Wait | None = None
        #: Whether clients may send only a limited number of updates.
        self.is_rationed = experiment.has_rounds and experiment.dp_sgd is not None
        self.has_waited = False
        #: Why the buffer that waits for its masks was closed. A restart forgets the reason.
        self.closed_by = "deadline"
        #: How many updates may wait for the ledger, until the leader sets another limit.
        self.max_unrecorded = 32
        #: Whether only one update of each client may wait for the ledger. A restarted aggregator
        #: returns to the states that the ledger names, and workers keep only one state before that
        #: of a client's newest turn.
        self.one_per_client = plan.keeps_state

        # ---- clients and workers
        turns_class = CohortTurns if experiment.participation.mode == "cohort" else ConcurrentTurns
        self.turns: Turns = turns_class(experiment, stamp, checkpoint, plan, selector)
        self.roster = self.turns.roster
        self.rest = Rest(experiment.experiment, self.roster, self.timers)
        self.suspects = Suspects(checkpoint.send_change & {*experiment.residents})
        self.admission = UpdateAdmission(
            experiment,
            stamp,
            strategy.sends,
            checkpoint,
            code,
            takes_any_extras(strategy, experiment),
            takes_submodels=hasattr(strategy, "for_client"),
        )
        last = [*chain(*checkpoint.recent, checkpoint.buffered)]
        known = checkpoint.firsts + last
        for record in known if self.rules.weighs_clients else ():
            self.roster.note_examples(record.client, record.examples)
        hangs = HangDetector(known)
        self.liveness = LivenessTracker(experiment, self.roster, hangs, checkpoint.failed_sites)
        self.failures = FailedTrainings(experiment.concurrency)
        self.workers = Workers()
        self.dispatcher = Dispatcher(experiment, self.turns, self.workers, hangs, last)
        self.worker_failures = WorkerFailures(self.turns, self.workers, self.dispatcher)


def has_pace(experiment: Experiment) -> bool:
    """Returns whether the run has rounds, or its keys leave the pace to the strategy ``paced``."""
    participation = experiment.participation
    return experiment.has_rounds or (
        experiment.aggregation.strategy == "paced"
        and experiment.awaits_trainings
        and (participation.mode, participation.selection) == ("concurrent", UNIFORM)
        and experiment.aggregation.quorum is None
        and experiment.privacy is None
        and experiment.has_own_speeds
        and experiment.everybody <= 500
    )


def _why_not_from_sites(experiment: Experiment, has_study: bool) -> str:
    if experiment.may_have_epsilon or any(isinstance(s, Noise) for s in experiment.update_steps):
        return "noise and masks would not cover what its weights show of its data"
    if (strategy := experiment.aggregation.strategy) in ROBUST:
        return f"{strategy} trusts no single site"
    if experiment.participation.trusted_users is not None:
        return "participation.trusted_users names those who may"
    if (has_study or experiment.task.columns) and not experiment.task.is_absent:
        return "a study trusts no single site"
    return ""
