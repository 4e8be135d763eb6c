"""The state of a run that all parts of the coordinator share."""

from typing import Literal

from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.client_selector import Selector
from fluffle.aggregator.coordinator.cohort_turns import CohortTurns
from fluffle.aggregator.coordinator.concurrent_turns import ConcurrentTurns
from fluffle.aggregator.coordinator.effects import ResumeState
from fluffle.aggregator.coordinator.rest import Rest
from fluffle.aggregator.coordinator.timers import Timers
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.aggregator.strategies.base import Strategy
from fluffle.schemas import Experiment, Plan, RunStamp
from fluffle.schemas.metrics.site_metrics import EVALUATOR

Phase = Literal["initialising", "running", "finishing", "done"]


class RunState:
    """A run's settings, its newest version, and the buffer, turns and timers of the next one."""

    def __init__(
        self,
        experiment: Experiment,
        strategy: Strategy,
        stamp: RunStamp,
        plan: Plan,
        checkpoint: ResumeState,
        selector: Selector,
    ) -> None:
        self.experiment = experiment
        self.strategy = strategy
        self.stamp = stamp
        self.plan = plan
        self.is_masked = experiment.secure_aggregation is not None
        #: Only ``InitialVersion`` and ``RunEnd`` change the phase.
        self.phase: Phase = "running" if checkpoint.state is not None else "initialising"
        #: The newest version, and the updates in all versions. Only ``VersionMaker`` changes them.
        self.version = checkpoint.version
        self.updates = checkpoint.updates
        # Sums of masked updates are the same in any order.
        in_client_order = experiment.aggregation.deterministic and not self.is_masked
        self.buffer = Buffer(strategy, checkpoint, in_client_order, experiment.quorum)
        turns_class = CohortTurns if experiment.participation.mode == "cohort" else ConcurrentTurns
        self.turns: Turns = turns_class(experiment, stamp, checkpoint, plan, selector)
        #: Whether an evaluator is known to take part.
        self.has_evaluator = checkpoint.yardstick == EVALUATOR
        self.timers = Timers(experiment, checkpoint.elapsed_s)
        self.rest = Rest(experiment.experiment.is_endless, self.turns.roster, self.timers)
