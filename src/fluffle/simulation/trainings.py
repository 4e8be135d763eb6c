"""Turns the trainings of a simulation into jobs of the pool. If the engine can train several
clients in one step, trainings run together.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import partial

from fluffle.aggregator.coordinator.norms import TensorsWithNorms
from fluffle.schemas import ClientUpdate, Tensors
from fluffle.simulation.bundles import BundledTraining, Bundles
from fluffle.simulation.job_pool import Pool
from fluffle.simulation.jobs import SimulatedTraining, TrainingJob, TrainingOutcome, TurnStart
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.engines.registry import engine_of, make_trainer
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.services.turn_answers import load_state
from fluffle.worker.services.unchanged_weights import warn_if_unchanged

#: An update, and the state that the client keeps.
UpdateAndState = tuple[ClientUpdate, Tensors]


@dataclass(slots=True)
class PendingTraining:
    """A submitted training. The simulation can wait for the result, or drop it."""

    step: TrainClient
    member: BundledTraining
    trainings: Trainings

    def wait(self) -> UpdateAndState:
        """Returns the result as the aggregator takes it. Raises: the training's error."""
        result: TrainingOutcome = self.trainings.bundles.wait(self.member)
        self.trainings.own_state = self.trainings.own_state or result.own_state
        warn_if_unchanged(self.step, result.unchanged)
        update = result.update
        if result.norms is not None:
            model = self.step.model.tensors
            tensors = TensorsWithNorms(update.tensors, result.norms, model, update.sends)
            update = update.model_copy(update={"tensors": tensors})
        return update, result.kept

    def abandon(self) -> None:
        """Drop the result, so that nobody waits for it."""
        self.trainings.bundles.abandon(self.member)

    def is_done(self) -> bool:
        """Returns whether the training has ended. If it has not begun, it begins now."""
        return self.trainings.bundles.is_done(self.member)


class Trainings:
    """Submits trainings to the pool."""

    def __init__(self, pool: Pool, states: ClientStates, measures: bool, takes_rows: bool) -> None:
        """measures, takes_rows: as in ``TrainingJob``."""
        self.pool = pool
        self.states = states
        self._job_with = partial(TrainingJob, measures=measures, takes_rows=takes_rows)
        self.bundles = Bundles(pool, self._job)
        #: The trainer that all slots share, if the engine has one.
        self._shared = PlanCache(make_trainer)
        #: An attribute of the task that a training has changed. No checkpoint has it.
        self.own_state: str | None = None

    def submit(
        self,
        step: TrainClient,
        trained_at: float,
        seconds: float,
        begun: TurnStart | None,
        examples: int,
    ) -> PendingTraining:
        """Begin a training on this number of examples, whose result is due at this virtual time."""
        turn, plan = step.assignment, step.model.plan
        shape: Hashable = turn.assignment_id  # a submodel shares its step with no other
        if engine_of(plan.training).trains_together:
            trainer = self._shared.of(plan)
            self.pool.lanes = trainer.lanes
            shape = shape if turn.packed_submodel else trainer.shape(step.job(None))
        training = SimulatedTraining(step, trained_at, seconds, begun)
        length = examples * (step.epochs or 1)
        member = self.bundles.submit(trained_at, shape, training, length, bool(turn.exact_version))
        return PendingTraining(step, member, self)

    def _job(self, trainings: Sequence[SimulatedTraining]) -> TrainingJob:
        states = [load_state(self.states, training.step) for training in trainings]
        return self._job_with(trainings, states)
