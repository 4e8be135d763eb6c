"""Runs trainings under the virtual clock. If the engine can train several clients in one step,
trainings run together.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from fluffle.aggregator.coordinator.norms import measure_together
from fluffle.base.errors import contained
from fluffle.base.sizes import MIB
from fluffle.schemas import ClientUpdate, Tensors
from fluffle.simulation.bundles import Bundles
from fluffle.simulation.pool import Pool
from fluffle.simulation.recorded import RecordedUpdates
from fluffle.worker.devices import DeviceOutcome
from fluffle.worker.engines.per_plan import PerPlan
from fluffle.worker.engines.registry import engine_of, make_trainer
from fluffle.worker.services.answers import (
    facts_of_turn,
    load_state,
    make_update,
    payload_bytes,
    to_send,
)
from fluffle.worker.services.client_state import ClientStates
from fluffle.worker.services.turn import Train
from fluffle.worker.training.interface import LaneTrainer, LocalTrainer, TrainingResult

if TYPE_CHECKING:
    pass

WORKER = "virtual"
#: Below this number of bytes, the arithmetic with a model takes less time than waiting for the
#: interpreter lock.
_SMALL_MODEL = 4 * MIB

#: An update, and the state that the client keeps.
UpdateAndState = tuple[ClientUpdate, Tensors]


@dataclass(slots=True)
class TurnStart:
    """The moment when a simulated device has started a turn, and the outcome of the turn."""

    at: float
    outcome: DeviceOutcome
    #: How many bytes the model's tensors have, and how many the update's tensors have.
    download: int
    upload: int


@dataclass(slots=True)
class Training:
    """A client's training in virtual time. This object makes the update from the trained
    weights.
    """

    step: Train
    trained_at: float
    #: The duration of the training, in virtual seconds.
    seconds: float
    begun: TurnStart | None

    def made(
        self, trained: TrainingResult, state: Tensors | None, checked: Tensors | None
    ) -> UpdateAndState:
        """Returns the update and the client's new state. ``checked``: as for ``make_update``.
        Raises: UserError if the training diverged.
        """
        trained.seconds = self.seconds
        facts = {"worker": WORKER, "received_bytes": payload_bytes(self.step.model.tensors)}
        update, kept = make_update(self.step, trained, state, facts, self._noise, checked=checked)
        if self.begun is None:
            return update, kept
        arrives = self.trained_at + self.begun.outcome.upload_s(payload_bytes(update.tensors))
        return update.model_copy(update={"slot_s": arrives - self.begun.at}), kept

    def _noise(self) -> np.random.Generator:
        # Everybody who knows the seed can compute this noise, so the noise protects no data. A
        # simulation does not need this protection.
        return self.step.job(None).streams(self.step.model.plan.seed).generator("noise")


@dataclass(slots=True)
class PendingTraining:
    """A submitted training. The simulation can wait for the result, or drop it."""

    wait: Callable[[], UpdateAndState]
    #: A function that drops the result, so that nobody waits for it.
    abandon: Callable[[], None]
    #: Returns whether the training has ended. If it has not begun, it begins now.
    is_done: Callable[[], bool] = lambda: True


class Trainings:
    """Submits trainings to the pool. Each thread of the pool has its own trainer."""

    def __init__(
        self, pool: Pool, states: ClientStates, recorded: RecordedUpdates, measures: bool
    ) -> None:
        """recorded: results of an earlier start, which need no training.
        measures: whether the aggregator compares the lengths of updates. Then each thread also
            measures the updates that it has trained.
        """
        self.pool = pool
        self.states = states
        self._recorded = recorded
        self._measures = measures
        #: A thread holds this lock while it makes the updates of a bundle, if this is quick. Every
        #: call of NumPy lets another thread take the interpreter lock. Bundles often end at the
        #: same time, so their threads would otherwise wait for each other at every call.
        self._making = threading.Lock()
        self._bundles: Bundles | None = None
        self._shapes = PerPlan(make_trainer)

    def submit(
        self, step: Train, trained_at: float, seconds: float, begun: TurnStart | None, examples: int
    ) -> PendingTraining:
        """Begin a training on this number of examples, whose result is due at this virtual time."""
        if (known := self._recorded.find(step)) is not None:
            reused = known.model_copy(update=facts_of_turn(step))
            return PendingTraining(lambda: (reused, {}), lambda: None)
        # A round ends with its last training, so long trainings must not begin last.
        in_round = step.assignment.exact_version
        length = examples * (step.epochs or 1) if in_round else 0
        training = Training(step, trained_at, seconds, begun)
        if engine_of(step.model.plan.training).trains_together:
            return self._bundled(training, length)

        def work(trainers: PerPlan[LocalTrainer]) -> UpdateAndState:
            state = load_state(self.states, step)
            trainer = trainers.of(step.model.plan)
            trained = trainer.train(step.model.tensors, step.job(state))
            return training.made(trained, state, *self._checked([(training, trained)]))

        job = self.pool.submit(trained_at, work, length)
        return PendingTraining(
            lambda: self.pool.wait(job), lambda: self.pool.abandon(job), lambda: job.done
        )

    def begin_if_due(self, time: float) -> None:
        """As ``Bundles.begin_if_due``. Trainings without a bundle have begun anyway."""
        if self._bundles is not None:
            self._bundles.begin_if_due(time)

    def _bundled(self, training: Training, length: float) -> PendingTraining:
        step = training.step
        trainer = cast("LaneTrainer", self._shapes.of(step.model.plan))
        bundles = self._bundles = self._bundles or Bundles(self.pool, self._train, trainer.lanes)
        key = (step.model.version, trainer.shape(step.assignment.client, step.epochs))
        member = bundles.submit(training.trained_at, key, training, length)
        return PendingTraining(
            lambda: bundles.wait(member),
            lambda: bundles.abandon(member),
            lambda: bundles.is_done(member),
        )

    def _train(
        self, trainers: Any, trainings: Sequence[Training]
    ) -> list[UpdateAndState | BaseException]:
        """Train several clients in one step. If one training fails, all other trainings still
        return results.
        """
        model = trainings[0].step.model
        trainer = trainers.of(model.plan)
        jobs = [one.step.job(load_state(self.states, one.step)) for one in trainings]
        results: list[Any] = trainer.train_many(model.tensors, jobs)
        fine = [i for i, result in enumerate(results) if isinstance(result, TrainingResult)]
        plan = model.plan
        size = payload_bytes(model.tensors)
        is_quick = size < _SMALL_MODEL and not (plan.update or plan.secure)
        with self._making if is_quick else nullcontext():
            block = self._checked([(trainings[i], results[i]) for i in fine])
            for i, checked in zip(fine, block, strict=True):
                try:
                    results[i] = trainings[i].made(results[i], jobs[i].state, checked)
                except BaseException as error:
                    results[i] = contained(error)
        return results

    def _checked(
        self, block: Sequence[tuple[Training, TrainingResult]]
    ) -> Sequence[Tensors | None]:
        """Measure the updates of trainings from the same base together. A finite length also proves
        that all values are finite, so nobody reads the values for this again.

        Returns the tensors of each update, or None if they are not known to be finite.
        """
        model = block[0][0].step.model if block else None
        if model is None or not self._measures or model.plan.update or model.plan.secure:
            return [None] * len(block)
        with np.errstate(all="ignore"):  # ``make_update`` reports values that are not finite
            updates = [to_send(training.step, trained) for training, trained in block]
        return measure_together(updates, model.tensors, model.plan.sends)
