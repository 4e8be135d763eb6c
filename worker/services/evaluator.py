"""The evaluator service: measures versions of the global model on held-out examples."""

import logging
import time
from collections.abc import Callable
from functools import partial

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.base.errors import UserError, describe, reraise_if_fatal
from fluffle.base.memory import release_memory
from fluffle.base.tracebacks import show_once
from fluffle.broker import Envelope, WorkerPort
from fluffle.schemas import Assignment, Evaluation, Event, GlobalModel, Message, Plan, RunStamp
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.evaluations import evaluate_version, evaluation_of
from fluffle.worker.services.evaluator_rows import EvaluatorRows
from fluffle.worker.services.model_receiver import (
    ReceivedModel,
    iter_models,
    report_cannot_join,
    with_weights,
)
from fluffle.worker.services.shutdown import Service, Shutdown
from fluffle.worker.services.state_transfer import StateTransfer
from fluffle.worker.services.turn_answers import failed_update, initial_update
from fluffle.worker.tasks.registry import local_task
from fluffle.worker.tasks.task_hash_check import OtherTask, check_same_task
from fluffle.worker.training.interface import LocalTrainer

_log = logging.getLogger(__name__)


class EvaluationSchedule:
    """Decides which versions are evaluated: the first version that the evaluator receives, one
    version after every N updates, and the last version.

    If the last version was measured only on validation examples, it is evaluated again on test
    examples.
    """

    SAVED = saved_fields("_run_id", "_version", "_has_test", "_updates")

    def __init__(self) -> None:
        self._run_id = ""
        self._version = -1
        self._has_test = False
        self._updates = 0
        self._ended: tuple[RunStamp, int] | None = None

    def knows(self, model: GlobalModel) -> bool:
        """Returns whether this evaluator has seen a model of this run."""
        return model.run.run_id == self._run_id

    def waited_for(self, model: GlobalModel) -> bool:
        """Returns whether the aggregator waits for the evaluation of this last version.

        The aggregator waits only if this evaluator was already running when the version was
        published. An older version may be from a run that ended days ago.
        """
        if self.knows(model):
            return True
        seen = self._ended
        self._ended = (model.run, model.attempt)
        return seen is not None and seen[0] == model.run and seen[1] < model.attempt

    def wants(self, model: GlobalModel) -> bool:
        """Returns whether to evaluate this model."""
        every = model.plan.evaluation.every_updates
        if not self.knows(model):
            self._run_id = model.run.run_id
            self._version = -1
        if not every:
            return False
        if model.version == self._version:
            return model.final and not self._has_test
        since = model.updates - self._updates  # below 0 if the run was restored from a copy
        return model.final or self._version < 0 or not 0 <= since < every

    def due(self, model: GlobalModel) -> bool:
        """As ``wants``. If the result is True, the model counts as evaluated after this call."""
        if not self.wants(model):
            return False
        self._version = model.version
        self._updates = model.updates
        self._has_test = model.wants_test
        return True

    def measured(self, evaluation: Evaluation) -> None:
        """Record the evaluation of the last version for which ``due`` returned True."""
        self._has_test = self._has_test or evaluation.has_test


class EvaluatorService(Service):
    """Evaluates the newest version after every N updates, and the last version."""

    def __init__(
        self,
        port: WorkerPort,
        evaluator_id: str,
        *,
        stay: bool = False,
        beside_aggregator: bool = False,
        run_id: str = "",
        first_epoch: int = 0,
        states: ClientStates | None = None,
        on_evaluation: Callable[[Evaluation], None] = lambda evaluation: None,
        make_trainer: Callable[[Plan], LocalTrainer] = make_trainer,
    ) -> None:
        """stay: wait for the next run when a run ends.
        beside_aggregator: whether both write into one log, which already shows the run's progress.
        run_id: the only run to evaluate. Empty: any run.
        first_epoch: ignore earlier leaders. The broker keeps their last model, which may name other
        code or settings.
        states: where to look first, for an ``ArrayTask`` that evaluates with the clients' states.
        on_evaluation: called with every evaluation that was sent.
        """
        self._port = port
        self._id = evaluator_id
        self._stay = stay
        self._log_presence = _log.debug if beside_aggregator else _log.info
        self._run_id = run_id
        self._first_epoch = first_epoch
        self._states = StateTransfer(port, states or ClientStates(), evaluator_id)
        self._on_evaluation = on_evaluation
        self._shutdown = Shutdown(port, "evaluation")
        self._trainers = PlanCache(make_trainer)
        self._rows = EvaluatorRows()
        self._has_evaluated = False

    def _watch_models(self) -> None:
        self._port.want_exact_models()
        cadence = EvaluationSchedule()
        models = filter(None, iter_models(self._port, self._id, self._shutdown.told))
        for number, (received, _) in enumerate(models):
            model = received.model
            if self._run_id not in ("", model.run.run_id) or model.run.epoch < self._first_epoch:
                continue
            if model.plan.task.is_absent and local_task(model.plan.task.name) is None:
                if not (self._stay or model.final):
                    raise UserError("the run has no task, so it needs no evaluator. Start none.")
                continue
            if model.asks_for_weights:
                self._initialise(model)
                continue
            if model.final and not cadence.waited_for(model):
                continue
            if number == 0 and not self._first_epoch and self._awaits_other_code(model):
                continue
            if not cadence.knows(model):
                self._rows = EvaluatorRows()
                self._log_presence("%s joined run %s", self._id, model.run.run_id)
            if cadence.wants(model):
                self._fetch_and_evaluate(received, cadence)
            if model.final:
                outlook = "; waiting for the next" if self._stay else ""
                self._log_presence(f"run {model.run.run_id} is over{outlook}")
                if not self._stay:
                    return
                self._trainers.clear()  # the aggregator may need the memory to save the model
                release_memory()

    def _awaits_other_code(self, first: GlobalModel) -> bool:
        """Returns whether to skip the first model, because it names other code than this machine's.

        The broker keeps the last model of a stopped run, which may continue with changed code. Only
        a further model shows what a leader wants now. A leader that waits sends its model again.
        """
        name, run = first.plan.task.name, first.plan.run
        if run is None or (local := local_task(name)) is None:
            return False
        try:
            check_same_task(name, run, local)
        except OtherTask:
            _log.info(
                f"version {first.version} names other code than this machine has. It may be from "
                "before a change of the code, so the evaluator waits for the next model. If you "
                "have not changed the run's code, copy its task files here."
            )
            return True
        except UserError, OSError:
            pass  # the evaluation reports this, and ends the service only without ``stay``
        return False

    def _fetch_and_evaluate(self, received: ReceivedModel, cadence: EvaluationSchedule) -> None:
        self._announce(received.model)
        whole = with_weights(received, self._port, self._id, self._shutdown.told)
        if whole is None or not cadence.knows(whole.model):
            return
        if whole.model.version != received.model.version:  # a download brings the newest one
            self._announce(whole.model)
        if cadence.due(whole.model) and (evaluation := self._evaluate(whole.model)) is not None:
            cadence.measured(evaluation)

    def _announce(self, model: GlobalModel) -> None:
        """Ask the aggregator to keep this version's weights, because it may be the best one."""
        if not model.final:
            event = Event(run=model.run, kind="evaluating", worker=self._id, version=model.version)
            self._port.emit(Envelope.of(event))

    def _report_failure(self, model: GlobalModel, why: str) -> None:
        """Tell the aggregator, because nobody may read this machine's log."""
        event = Event(
            run=model.run, kind="evaluating", worker=self._id, version=model.version, reason=why
        )
        self._port.emit(Envelope.of(event))

    def _initialise(self, model: GlobalModel) -> None:
        """Build version 0 for a run that has only sites. A run without pooled clients
        has no worker that could build version 0.
        """
        self._port.emit(Envelope.of(Event(run=model.run, kind="evaluating", worker=self._id)))
        turn = Assignment.to_initialise(model.run, model.plan)
        answer: Message
        try:
            with reading_context(among_sites=model.plan.residents is not None):
                weights = self._trainers.of(model.plan).initial()
            answer = initial_update(turn, self._id, weights)
        except BaseException as error:  # after a few failures the aggregator gives up
            answer = failed_update(turn, self._id, 0, reraise_if_fatal(error))
            _log.warning(f"cannot build the weights of version 0: {describe(error)}")
        self._shutdown.submit(Envelope.of(answer))

    def _evaluate(self, model: GlobalModel) -> Evaluation | None:
        """Measure a version and send the result.

        Raises: UserError if the first evaluation fails and ``stay`` is off. If a later evaluation
        fails, only its result is missing.
        """
        started = time.perf_counter()
        stop = self._shutdown.told.is_set
        state_of = partial(self._states.for_evaluation, model.run.run_id, stop=stop)
        try:
            with self._rows.of(model.plan, self._trainers.clear) as edition:
                metrics, examples = evaluate_version(model, self._trainers.of(model.plan), state_of)
            seconds = time.perf_counter() - started
            evaluation = evaluation_of(model, self._id, metrics, examples, seconds)
            evaluation = evaluation.model_copy(update={"data_edition": edition})
        except BaseException as error:
            reraise_if_fatal(error)
            if isinstance(error, OtherTask):
                report_cannot_join(self._port, model.run, self._id, describe(error))
            if not stop():
                self._report_failure(model, describe(error))
            if not (self._stay or self._has_evaluated or stop()):
                raise
            show_once(error)
            _log.info(f"version {model.version} was not evaluated: {describe(error)}")
            return None
        self._has_evaluated = True
        self._shutdown.submit(Envelope.of(evaluation))
        self._on_evaluation(evaluation)
        return evaluation
