"""The jobs of a simulation. A job is a value with all its inputs, so it can be sent to any slot,
and gives the same result in each.

A slot may be another process, so all that a ``TrainClient`` step contains must be picklable.
"""

import threading
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from fluffle.aggregator.coordinator.norms import TensorsWithNorms, measured
from fluffle.base.errors import reraise_if_fatal
from fluffle.base.sizes import MIB
from fluffle.schemas import ClientUpdate, GlobalModel, Tensors
from fluffle.worker.devices import DeviceOutcome
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.evaluations import evaluate_version
from fluffle.worker.services.job_slot import Trainers, is_elsewhere
from fluffle.worker.services.simulated_devices import download_bytes
from fluffle.worker.services.submodel_training import train_turn
from fluffle.worker.services.turn import InitialiseModel, TrainClient
from fluffle.worker.services.turn_answers import (
    initial_update,
    make_update,
    payload_bytes,
    update_tensors,
)
from fluffle.worker.services.unchanged_weights import why_unchanged
from fluffle.worker.training.interface import Job, LocalTrainer, TrainingResult

WORKER = "virtual"
#: Below this number of bytes, the arithmetic with a model takes less time than waiting for the
#: interpreter lock.
_SMALL_MODEL = 4 * MIB
#: A thread holds this lock while it makes the updates of a bundle, if this is quick. Every call of
#: NumPy lets another thread take the interpreter lock. Bundles often end at the same time, so their
#: threads would otherwise wait for each other at every call.
_MAKING = threading.Lock()


@dataclass(slots=True)
class TurnStart:
    """The moment when a simulated device has started a turn, and the outcome of the turn."""

    at: float
    outcome: DeviceOutcome
    #: How many bytes the model's tensors have, and how many the update's tensors have.
    download: int
    upload: int


@dataclass(slots=True)
class TrainingOutcome:
    """The result of a client's training."""

    update: ClientUpdate
    #: The state that the client keeps.
    kept: Tensors
    #: The lengths of the update's groups of tensors, if the slot has measured them.
    norms: dict[str, float] | None
    #: Why no weight has changed. The run's process logs it, because nobody sees a slot's log.
    unchanged: str | None
    #: As in ``TrainingResult``.
    own_state: str | None


@dataclass(slots=True)
class SimulatedTraining:
    """A client's training in virtual time. This object makes the update from the trained
    weights.
    """

    step: TrainClient
    trained_at: float
    #: The duration of the training, in virtual seconds.
    seconds: float
    begun: TurnStart | None

    def made(
        self, trained: TrainingResult, state: Tensors | None, checked: TensorsWithNorms | None
    ) -> TrainingOutcome:
        """checked: the update's tensors, if they were measured. Raises: UserError if the training
        diverged.
        """
        model = self.step.model
        trained.seconds = self.seconds
        turn = self.step.assignment
        received = self.begun.download if self.begun else download_bytes(model, turn)
        facts = {"worker": WORKER, "received_bytes": received}
        # ``TensorsWithNorms`` refers to the base, which must not travel back with the result.
        tensors = None if checked is None else dict(checked)
        norms = None if checked is None else checked.norms(model.tensors, model.plan.sends)
        update, kept = make_update(self.step, trained, state, facts, self._noise, checked=tensors)
        if self.begun is not None:
            arrives = self.trained_at + self.begun.outcome.upload_s(payload_bytes(update.tensors))
            update = update.model_copy(update={"slot_s": arrives - self.begun.at})
        unchanged = why_unchanged(self.step, trained)
        return TrainingOutcome(update, kept, norms, unchanged, trained.own_state)

    def _noise(self) -> np.random.Generator:
        # Everybody who knows the seed can compute this noise, so the noise protects no data. A
        # simulation does not need this protection.
        return self.step.job(None).streams(self.step.model.plan.seed).generator("noise")


@dataclass(frozen=True, slots=True)
class TrainingJob:
    """Trains one client, or several in one step. The job does all that concerns a single update,
    so that little is left for the run's own thread.
    """

    trainings: Sequence[SimulatedTraining]
    #: For each training, the state that its client has kept.
    states: Sequence[Tensors | None]
    #: Whether the aggregator compares the lengths of updates.
    measures: bool
    #: Whether the aggregator can use updates that stay on the GPU of its own process.
    takes_rows: bool

    def __call__(self, trainers: Trainers) -> list[TrainingOutcome | BaseException]:
        """Returns a result or an error for each training."""
        model = self.trainings[0].step.model
        plan = model.plan
        results = self._train(trainers.of(plan))
        fine = {i: one for i, one in enumerate(results) if isinstance(one, TrainingResult)}
        outcomes: list[Any] = list(results)
        is_quick = payload_bytes(model.tensors) < _SMALL_MODEL and not (plan.update or plan.secure)
        with _MAKING if is_quick and len(fine) > 1 else nullcontext():
            for i, trained in fine.items():
                try:
                    checked = self._checked(self.trainings[i].step, trained)
                    outcomes[i] = self.trainings[i].made(trained, self.states[i], checked)
                except BaseException as error:
                    outcomes[i] = reraise_if_fatal(error)
        return outcomes

    def _train(self, trainer: LocalTrainer) -> Sequence[TrainingResult | BaseException]:
        first = self.trainings[0].step
        if first.assignment.packed_submodel:  # such a training shares its step with no other
            return [train_turn(trainer, first, self.states[0])]
        pairs = zip(self.trainings, self.states, strict=True)
        work = [(one.step.base, self._job(one.step, state)) for one, state in pairs]
        return trainer.train_many(work)

    def _job(self, step: TrainClient, state: Tensors | None) -> Job:
        job = step.job(state)
        is_plain = self._is_plain(step) and not step.attack and step.base is step.model.tensors
        may_stay = self.takes_rows and is_plain and not is_elsewhere()
        return replace(job, row=step.model.plan.sends) if may_stay else job

    def _is_plain(self, step: TrainClient) -> bool:
        """Returns whether the aggregator measures the update as the training has left it."""
        plan = step.model.plan
        return self.measures and not (plan.update or plan.secure or step.assignment.packed_submodel)

    def _checked(self, step: TrainClient, trained: TrainingResult) -> TensorsWithNorms | None:
        """Measure an update. A finite length also proves that all values are finite, so nobody
        reads the values for this again.

        Returns its tensors, or None if they are not known to be finite.
        """
        if not self._is_plain(step):
            return None
        with np.errstate(all="ignore"):  # ``make_update`` reports values that are not finite
            tensors = update_tensors(step, trained)
        return measured(tensors, step.model.tensors, step.model.plan.sends)


@dataclass(frozen=True, slots=True)
class InitialJob:
    """Makes the weights of version 0."""

    step: InitialiseModel

    def __call__(self, trainers: Trainers) -> ClientUpdate:
        """Returns the answer with these weights."""
        weights = trainers.of(self.step.plan).initial()
        return initial_update(self.step.assignment, WORKER, weights)


@dataclass(frozen=True, slots=True)
class EvaluationJob:
    """Measures a version."""

    model: GlobalModel
    #: The clients' states, if the task may read them. Such a job cannot leave the run's process.
    states: ClientStates | None = None

    def __call__(self, trainers: Trainers) -> tuple[dict[str, float], int]:
        """Returns the metrics, and the number of examples."""
        state_of = partial((self.states or ClientStates()).newest, self.model.run.run_id)
        return evaluate_version(self.model, trainers.of(self.model.plan), state_of)
