"""A worker's or evaluator's access to the clients' states: first its own folder, then the run
(``schemas.weights.client_states``).
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress

from fluffle.base.sizes import human_bytes
from fluffle.broker import AccessRefused, Envelope, WorkerPort
from fluffle.schemas import DecodeError, RunStamp, Tensors, UserError
from fluffle.schemas.codec import MAX_BODY_BYTES
from fluffle.schemas.messages import ClientState, StateRequest
from fluffle.schemas.weights.client_states import StateOffer, pack_state, unpack_state
from fluffle.schemas.weights.extras import HEAD_BYTES
from fluffle.schemas.wire.field_types import is_site
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.services.turn_answers import load_state, payload_bytes, save_state
from fluffle.worker.training.progress import WorkPhase, meanwhile

_log = logging.getLogger(__name__)

#: An evaluator gives up after this many seconds without a sign of an answer. The run may be over.
_EVALUATOR_WAITS_S = 120.0
#: The log repeats a warning only after this many seconds.
_SAID_EVERY_S = 600.0


class TurnOutdated(Exception):
    """No update of this turn could count any more, or its worker stops."""


class StateTransfer:
    """Finds, fetches and sends the states of pooled clients."""

    def __init__(self, port: WorkerPort, states: ClientStates, worker: str) -> None:
        self._port = port
        self._states = states
        self._worker = worker

    def load(self, step: TrainClient, is_wanted: Callable[[], bool]) -> Tensors | None:
        """Returns the state from which this training continues. Returns None if clients keep no
        state, or if it is lost. Raises: TurnOutdated, also if ``is_wanted`` returns False.
        """
        state = load_state(self._states, step)
        turn = step.assignment
        if state is not None or not turn.after or self._offer(turn.run) is None:
            return state
        try:
            with meanwhile(WorkPhase.DOWNLOAD):
                answer = self._request_state(turn.run, turn.client, turn.after, is_wanted)
        except AccessRefused as error:
            _warn_refused(error)
            return None
        if answer is None or answer.outdated:
            raise TurnOutdated
        state = _unpacked(answer)
        if state is not None and self._accepted_offer(step):
            # Others have trained this client since, so these states would only fill the disk.
            self._states.drop_unless_from(turn.run.run_id, turn.client, turn.after)
        return state

    def save(self, step: TrainClient, kept: Tensors, update_bytes: int) -> Tensors:
        """Save the client's state after a training. Returns the tensors to add to its update."""
        packed = self._to_send(step, kept, update_bytes)
        try:
            save_state(self._states, step, kept)
        except UserError as error:
            if not packed:
                raise
            said = f"{error}. The run keeps the state, so nothing is lost"
            _log.warning(said, extra={"kind": "state not cached", "every_s": _SAID_EVERY_S})
        return packed

    def _to_send(self, step: TrainClient, kept: Tensors, update_bytes: int) -> Tensors:
        if (offer := self._accepted_offer(step)) is None:
            return {}
        largest = min(offer.largest, MAX_BODY_BYTES - HEAD_BYTES - update_bytes)
        if payload_bytes(kept) <= largest and payload_bytes(packed := pack_state(kept)) <= largest:
            return packed
        _log.warning(
            f"the state of client {step.assignment.client} has {human_bytes(payload_bytes(kept))}, "
            f"but this run keeps only states of up to {human_bytes(max(0, largest))}. So it stays "
            "here, and all workers must have the same --state folder",
            extra={"kind": "large state", "every_s": _SAID_EVERY_S},
        )
        return {}

    def _accepted_offer(self, step: TrainClient) -> StateOffer | None:
        """Returns the leader's offer, if this worker sends states to it."""
        plan = step.model.plan
        # The worker checks the plan, too, because these protections are against the aggregator.
        if not plan.keeps_state or plan.why_states_stay:
            return None
        offer = self._offer(step.assignment.run)
        return (
            offer if offer and offer.largest and not self._states.has_token(offer.token) else None
        )

    def for_evaluation(self, run_id: str, client: str, stop: Callable[[], bool]) -> Tensors | None:
        """Returns the state that belongs to the client's last update in a version; None if it is
        lost. If the run keeps no states, returns the newest one in this folder.

        Raises: UserError if the aggregator does not answer.
        """
        try:
            while not is_site(client) and (run := self._leader_with_offer(run_id)) is not None:
                is_wanted = self._evaluators_wait(run, stop)
                if (named := self._request_state(run, client, None, is_wanted)) is None:
                    continue
                if (state := self._states.load(run_id, client, named.name)) is not None:
                    return state
                answer = self._request_state(run, client, named.name, is_wanted)
                if answer is not None and not answer.outdated:
                    if (state := _unpacked(answer)) is not None:
                        return state
                    # Workers in the run's folder delete a state after two more trainings.
                    return self._states.newest(run_id, client) or None
        except AccessRefused as error:
            _warn_refused(error)
        return self._states.newest(run_id, client)

    def _evaluators_wait(self, run: RunStamp, stop: Callable[[], bool]) -> Callable[[], bool]:
        """Returns the function that says whether to wait on for this leader's answer."""
        seen = self._port.progress(), time.monotonic()

        def is_wanted() -> bool:
            nonlocal seen
            progress = self._port.progress()
            if progress and progress.furthest != (seen[0].furthest if seen[0] else 0):
                seen = progress, time.monotonic()
            if stop() or time.monotonic() - seen[1] > _EVALUATOR_WAITS_S:
                raise UserError("the aggregator has not sent the state of a client")
            return self._leader_with_offer(run.run_id) == run

        return is_wanted

    def _leader_with_offer(self, run_id: str) -> RunStamp | None:
        newest = self._port.newest_model()
        model = newest.model() if newest and StateOffer.of(newest.headers) else None
        return model.run if model is not None and model.run.run_id == run_id else None

    def _offer(self, run: RunStamp) -> StateOffer | None:
        newest = self._port.newest_model()
        if newest is None or newest.headers.get("run_id") != run.run_id:
            return None
        return StateOffer.of(newest.headers)

    def _request_state(
        self, run: RunStamp, client: str, name: str | None, is_wanted: Callable[[], bool]
    ) -> ClientState | None:
        request = StateRequest(run=run, worker=self._worker, client=client, name=name)
        envelope = self._port.fetch_state(Envelope.of(request), is_wanted)
        if envelope is None:
            return None
        answer = envelope.message()
        if not isinstance(answer, ClientState):
            raise DecodeError(f"the request for a state was answered by {answer.type}")
        return answer


def _unpacked(answer: ClientState) -> Tensors | None:
    with suppress(DecodeError):  # a damaged file counts as lost
        return unpack_state(answer.tensors or {})
    return None


def _warn_refused(error: AccessRefused) -> None:
    said = f"cannot fetch the state of a client: {error}"
    _log.warning(said, extra={"kind": "state refused", "every_s": _SAID_EVERY_S})
