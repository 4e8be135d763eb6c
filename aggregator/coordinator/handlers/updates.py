"""Adds a client's new update to the buffer, or rejects it, as ``admission`` decides.

Sites have no turns. A site sends one update for each (version, attempt) that it receives. The
update's id contains both numbers, so the aggregator recognises a repeated update. Like all other
updates, updates of sites count towards the quorum, and towards min_updates at the deadline. A site
counts at most once for each version, so no site can fill a buffer alone. If a site's state
must match its counted updates, the model names it.
"""

from collections.abc import Iterator

from fluffle.aggregator.coordinator.admission import UpdateAdmission
from fluffle.aggregator.coordinator.dispatcher import Dispatcher
from fluffle.aggregator.coordinator.effects import Effect, Hold, Reject, RejectBuffer, UpdateRecord
from fluffle.aggregator.coordinator.failed_trainings import FailedTrainings
from fluffle.aggregator.coordinator.handlers.failures import FailureHandler
from fluffle.aggregator.coordinator.handlers.next_version import VersionMaker
from fluffle.aggregator.coordinator.handlers.partial_checkpoints import PartialCheckpoints
from fluffle.aggregator.coordinator.liveness import LivenessTracker
from fluffle.aggregator.coordinator.rejection_groups import ADVICE, OF_THE_TRAINING, OF_THEIR_TIME
from fluffle.aggregator.coordinator.rounds import Rounds
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.coordinator.worker_failures import WorkerFailures
from fluffle.aggregator.strategies.extras import is_built_in, uses_time
from fluffle.schemas import ClientUpdate
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.rejection_reasons import REASONS


class UpdateHandler:
    """Handles the updates that arrive after version 0."""

    def __init__(
        self,
        run: RunState,
        admission: UpdateAdmission,
        liveness: LivenessTracker,
        rounds: Rounds,
        failures: FailedTrainings,
        failure_handler: FailureHandler,
        checkpoints: PartialCheckpoints,
        versions: VersionMaker,
        by_worker: WorkerFailures,
        dispatcher: Dispatcher,
    ) -> None:
        self._run = run
        self._admission = admission
        self._liveness = liveness
        self._rounds = rounds
        self._failures = failures
        self._failure_handler = failure_handler
        self._checkpoints = checkpoints
        self._versions = versions
        self._by_worker = by_worker
        self._dispatcher = dispatcher

    def handle(self, update: ClientUpdate, now: float) -> Iterator[Effect]:
        """Hold or reject an update that neither the ledger nor the buffer has."""
        run = self._run
        running = run.phase == "running"
        verdict = self._admission.judge(update, run.version, running, run.buffer, run.turns)
        if isinstance(verdict, str):
            yield from self._reject(update, verdict, now)
            return
        update = verdict.update
        record = verdict.record
        if uses_time(run.strategy):
            update = update.model_copy(update={"arrived_s": run.timers.elapsed_s(now)})
            record = UpdateRecord.of(update, record.staleness, record.norms)
        if run.version == 0 and is_built_in(run.experiment):
            yield from self._reject_first_outlier(update)
        if is_site(update.client):
            run.rest.count(record, self._admission.changes.is_new_in(record), now)
            yield from self._admission.changes.count(record, run.version + 1)
        yield Hold(update.update_id)
        run.turns.note_contribution(update, run.version)
        self._rounds.note_answer(update, now)
        self._failures.end_row()
        self._dispatcher.counted(update)
        yield from self._by_worker.succeeded(update, now)
        run.buffer.add(update, record)
        self._note_training(update, is_usable=True, now=now)
        run.timers.hold(now)
        if now >= self._versions.due_at():
            yield from self._versions.close_buffer("strategy", now)

    def has_answered(self, site: str) -> bool:
        """Returns whether this site has nothing to train until another version is published."""
        has_its_sum = self._run.is_masked and site in self._run.buffer.held.clients
        return has_its_sum or self._admission.residents.get(site) == self._run.version

    def possible_updates(self) -> float:
        """Returns at most how many more updates the open buffer can get, if all absent and failed
        clients return.
        """
        run = self._run
        out = run.turns.roster.among_any("declined", "finished")
        counts_once = run.is_masked or run.experiment.has_site_rounds
        # An update from each base version since the site's last one may be on its way.
        return run.turns.possible_updates() + sum(
            1 if counts_once else run.version - self._admission.residents.get(site, -1)
            for site in run.experiment.residents
            if site not in out and not self.has_answered(site)
        )

    def _reject(self, update: ClientUpdate, reason: str, now: float) -> Iterator[Effect]:
        run = self._run
        detail = self._admission.misfit(update, run.buffer) if reason == "wrong_shape" else ""
        if reason == "other_columns":
            detail = self._admission.columns.misfit(update)
        yield Reject(update.update_id, reason, detail)
        if reason in OF_THE_TRAINING or reason in OF_THEIR_TIME:
            self._note_training(update, is_usable=reason in OF_THEIR_TIME, now=now)
        if reason in OF_THE_TRAINING:
            why = f"{reason}, {detail or REASONS[reason]}{ADVICE.get(reason, '')}"
            yield from self._failure_handler.handle_unusable(update, why, now)
        else:
            run.turns.close(update.update_id)

    def _note_training(self, update: ClientUpdate, is_usable: bool, now: float) -> None:
        """Note that a training has ended with an update, whether or not this update counts."""
        run = self._run
        client = update.client
        self._liveness.hangs.answered(client, update.train_s, now)
        run.timers.await_trainings(now)
        run.turns.count_training(update)
        if is_site(client):
            run.rest.note_training(client)
            is_newest = is_usable and update.base_version == run.version
            has_answered = is_newest or self.has_answered(client)
            self._liveness.answers(client, update.base_version, run.version, now, has_answered)
        else:
            run.turns.end_quarantine(client)

    def _reject_first_outlier(self, update: ClientUpdate) -> Iterator[Effect]:
        run = self._run
        client = self._admission.exposed_by(update, run.buffer)
        if client is None:
            return
        yield from self._checkpoints.save()
        yield RejectBuffer(client, "too_long")
        run.buffer.discard()
        run.turns.take_back(client)
        if self._admission.residents.pop(client, None) is not None:
            run.turns.roster.move(client, "release")
            run.turns.roster.move(client, "fail")
