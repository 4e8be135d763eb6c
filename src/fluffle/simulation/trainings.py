"""Turns the trainings of a simulation into jobs of the pool. If the engine can train several
clients in one step, trainings run together.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import cast

from fluffle.aggregator.coordinator.norms import TensorsWithNorms
from fluffle.schemas import ClientUpdate, Tensors
from fluffle.simulation.bundles import Bundle, BundledTraining, Bundles
from fluffle.simulation.job_pool import Pool
from fluffle.simulation.jobs import SimulatedTraining, TrainingJob, TrainingOutcome, TurnStart
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.engines.registry import engine_of, make_trainer
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.services.turn_answers import load_state
from fluffle.worker.services.unchanged_weights import warn_if_unchanged
from fluffle.worker.training.interface import LaneTrainer

#: An update, and the state that the client keeps.
UpdateAndState = tuple[ClientUpdate, Tensors]


@dataclass(slots=True)
class PendingTraining:
    """A submitted training. The simulation can wait for the result, or drop it."""

    wait: Callable[[], UpdateAndState]
    #: A function that drops the result, so that nobody waits for it.
    abandon: Callable[[], None]
    #: Returns whether the training has ended. If it has not begun, it begins now.
    is_done: Callable[[], bool] = lambda: True
    #: None if the engine trains each client alone.
    member: BundledTraining | None = None

    @property
    def bundle(self) -> Bundle | None:
        """The trainings with which this training runs; None if they are not chosen yet."""
        return self.member.bundle if self.member else None


class Trainings:
    """Submits trainings to the pool."""

    def __init__(self, pool: Pool, states: ClientStates, measures: bool) -> None:
        """measures: whether the aggregator compares the lengths of updates. Then each slot also
        measures the updates that it has trained.
        """
        self.pool = pool
        self.states = states
        self._measures = measures
        self._bundles: Bundles | None = None
        self._shapes = PlanCache(make_trainer)

    def submit(
        self,
        step: TrainClient,
        trained_at: float,
        seconds: float,
        begun: TurnStart | None,
        examples: int,
    ) -> PendingTraining:
        """Begin a training on this number of examples, whose result is due at this virtual time."""
        # A round ends with its last training, so long trainings must not begin last.
        in_round = step.assignment.exact_version
        length = examples * (step.epochs or 1) if in_round else 0
        training = SimulatedTraining(step, trained_at, seconds, begun)
        if engine_of(step.model.plan.training).trains_together:
            return self._bundled(training, length)
        job = self.pool.submit(trained_at, lambda: self._job([training]), length, shares=True)
        return PendingTraining(
            lambda: _received(step, self.pool.wait(job)[0]),
            lambda: self.pool.abandon(job),
            lambda: job.done,
        )

    def begin_if_due(self, time: float) -> None:
        """As ``Bundles.begin_if_due``. Trainings without a bundle have begun anyway."""
        if self._bundles is not None:
            self._bundles.begin_if_due(time)

    def regroup(self, trainings: Sequence[PendingTraining], size: int) -> None:
        """As ``Bundles.regroup``."""
        assert self._bundles is not None
        self._bundles.regroup([one.member for one in trainings if one.member], size)

    def _bundled(self, training: SimulatedTraining, length: float) -> PendingTraining:
        step = training.step
        trainer = cast("LaneTrainer", self._shapes.of(step.model.plan))
        bundles = self._bundles = self._bundles or Bundles(self.pool, self._job, trainer.lanes)
        turn = step.assignment
        own_base = turn.assignment_id if turn.tensors or turn.packed_submodel else None
        job = step.job(None)
        shape = trainer.shape(job.client, job.epochs, job.steps)
        key = (step.model.version, own_base, shape)
        member = bundles.submit(training.trained_at, key, training, length)
        return PendingTraining(
            lambda: _received(step, bundles.wait(member)),
            lambda: bundles.abandon(member),
            lambda: bundles.is_done(member),
            member,
        )

    def _job(self, trainings: Sequence[SimulatedTraining]) -> TrainingJob:
        states = [load_state(self.states, training.step) for training in trainings]
        return TrainingJob(trainings, states, self._measures)


def _received(step: TrainClient, result: TrainingOutcome | BaseException) -> UpdateAndState:
    """Returns a result as the aggregator takes it. Raises: the result, if it is an error."""
    if isinstance(result, BaseException):
        raise result
    warn_if_unchanged(step, result.unchanged)
    update = result.update
    if result.norms is not None:
        tensors = TensorsWithNorms(update.tensors, result.norms, step.model.tensors, update.sends)
        update = update.model_copy(update={"tensors": tensors})
    return update, result.kept
