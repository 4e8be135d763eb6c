"""Finds out whether a failure is the worker's or the client's, by trying the other workers.

A failed turn stays open, and is retried until a worker trains it or all have failed. In the first
case, those that have failed are blamed. In the second case, the client has failed, and its later
turns are tried only on workers that have come since.

The work queue may give a retry to a worker that has already tried the turn, or that backs off. Such
a worker *passes*, and the turn is sent again.
"""

from collections.abc import Iterator

from fluffle.aggregator.coordinator.dispatcher import Dispatcher
from fluffle.aggregator.coordinator.effects import BlameWorker, Effect
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.aggregator.coordinator.workers import Workers
from fluffle.schemas import ClientFailed, ClientUpdate, RunStamp
from fluffle.schemas.wire.field_types import is_site


class WorkerFailures:
    """The failures of pooled clients, by worker."""

    def __init__(self, turns: Turns, workers: Workers, dispatcher: Dispatcher) -> None:
        self._turns = turns
        self._workers = workers
        self._dispatcher = dispatcher
        #: For each client that other workers now try: the error on each worker so far.
        self._errors: dict[str, dict[str, str]] = {}
        #: For each client that has failed everywhere since its last update: these workers.
        self._failed_on: dict[str, set[str]] = {}

    def try_elsewhere(self, answer: ClientFailed | ClientUpdate, error: str, now: float) -> bool:
        """Let other workers try the client of an unusable answer. Returns False if none is left,
        so that the failure is the client's.
        """
        client, worker = answer.client, answer.worker
        turn = self._turns.open_turn_of(client)
        has_released_noise = self._dispatcher.adds_noise and isinstance(answer, ClientUpdate)
        if turn is None or not self._workers or has_released_noise:
            return False
        is_late = answer.update_id != turn.id
        if is_late and not self._turns.has_timed_out(answer.update_id):
            return False
        self._workers.failed(worker, client, now)
        errors = self._errors.setdefault(client, {})
        is_new = worker not in errors
        errors[worker] = error
        untried = self._workers.able(now) - errors.keys()
        if not self._workers.is_blamed(worker):
            untried -= self._failed_on.get(client, set())
        if not untried:
            self._failed_on.setdefault(client, set()).update(self._errors.pop(client))
            return False
        if not is_late:  # otherwise, the client already has its next turn
            # With many workers, one try after the other would hold up a round for too long.
            doubles = is_new and len(errors) > 1 and not self._dispatcher.adds_noise
            self._dispatcher.failed(turn, worker, min(2, len(untried)) if doubles else 1, now)
        return True

    def passed(self, answer: ClientFailed, was_lost: bool, now: float) -> ClientFailed | None:
        """Give a turn that a worker has passed to the others. If none is left, returns the failure
        that this worker has reported before.
        """
        turn = self._turns.open_turn_of(answer.client)
        if turn is None or turn.id != answer.update_id:
            return None
        error = self._errors.get(answer.client, {}).get(answer.worker)
        if error is None or was_lost:
            self._dispatcher.passed(turn, answer.worker, was_lost, now)
        elif not self.try_elsewhere(answer, error, now):
            return answer.model_copy(update={"reason": error})
        return None

    def succeeded(self, update: ClientUpdate, now: float) -> Iterator[Effect]:
        """Note an update that counts, and blame the workers on which its client has failed."""
        if not self._workers:
            return
        self._workers.succeeded(update.worker, now)
        self._failed_on.pop(update.client, None)
        for worker, error in self._errors.pop(update.client, {}).items():
            if worker != update.worker:
                yield BlameWorker(worker, update.client, error, self._workers.blame(worker, now))

    def is_inconclusive(self, failure: ClientFailed, leader: RunStamp) -> bool:
        """Returns whether a failure says nothing about its client, because no other worker can try
        its turn any more, and its own worker may be at fault.
        """
        if is_site(failure.client) or self._turns.has_timed_out(failure.update_id):
            return False
        is_doubtful = failure.run != leader or self._workers.is_blamed(failure.worker)
        return is_doubtful and len(self._workers) > 1 and failure.update_id not in self._turns.open

    def failed_too_late(self, failure: ClientFailed, now: float) -> BlameWorker | None:
        """Returns the blame for a failure whose turn another worker has already trained."""
        if failure.turn not in self._dispatcher.finished or failure.update_id in self._turns.open:
            return None
        self._workers.failed(failure.worker, failure.client, now)
        backoff_s = self._workers.blame(failure.worker, now)
        return BlameWorker(failure.worker, failure.client, failure.reason, backoff_s)
