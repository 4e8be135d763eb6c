"""The leader passes messages to the coordinator of one run, and carries out the coordinator's
effects. An aggregator makes a ``Leader`` when it begins to lead, and drops it when it stops
leading. The leader always works in the same order: write the weights to disk, commit the ledger's
transaction, ack the updates, publish the model. If the leader crashes between two of these steps,
the broker delivers the unacked messages again, and nothing is lost.

    receive ─> decode ─> seen before? ─> coordinator ─> effects ─┬─> ledger ─> ack
                 └─> undecodable: ledger, copy to rejected, ack   └─> publish, assign

The queue ``updates.rejected`` gets a copy of each rejected message that a person may want to see.
If a message was rejected only because of the time when it arrived (``OF_THEIR_TIME``), the ledger
counts it, but the queue gets no copy.
"""

import logging
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Literal

from fluffle.aggregator.client_state_service import StateService
from fluffle.aggregator.coordinator.admission import check_initial
from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import (
    Assign,
    CallAt,
    Duplicate,
    Effect,
    Finish,
    Hold,
    MakeVersion,
    Publish,
    RecordDeparture,
    RecordDropouts,
    RecordEvaluation,
    RecordFailure,
    RecordSiteResult,
    Reject,
    RejectBuffer,
    SaveBuffer,
    SkipFailure,
    Unmask,
)
from fluffle.aggregator.coordinator.rejection_groups import OF_THEIR_TIME
from fluffle.aggregator.disk_space import space_for_updates
from fluffle.aggregator.ledger.facts.totals import Traffic
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.message_intake import Intake, UnusableMessage, with_own_id
from fluffle.aggregator.namesakes import Namesakes
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.observers.live_status import StatusObserver
from fluffle.aggregator.observers.progress_log import ProgressLog
from fluffle.aggregator.observers.run_notes import RunNotes
from fluffle.aggregator.observers.traces import TurnTraces
from fluffle.aggregator.other_releases import OtherReleases
from fluffle.aggregator.participants import LOGGED_EVERY_S, Participants
from fluffle.aggregator.rejection_replies import RejectionReplies
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.strategies.registry import find_user_strategy
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.base.errors import UserError
from fluffle.broker import AggregatorPort, Delivery, Envelope
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    DecodeError,
    Evaluation,
    Event,
    GlobalModel,
    Masks,
    Tensors,
    UnmaskRequest,
    transforms,
)
from fluffle.schemas.codec import MAX_TENSORS, one_line
from fluffle.schemas.messages import FromWorker, StateRequest
from fluffle.schemas.metrics.site_metrics import is_mean
from fluffle.schemas.tensors import spec
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.headers import COPY, EVERYBODY, ONLY_FOR, PASSED, RETURNED
from fluffle.schemas.wire.protocol import REFUSES_PROTOCOL
from fluffle.schemas.wire.rejection_reasons import REASONS
from fluffle.schemas.wire.worker_news import MAX_ENTRIES, worker_key

_log = logging.getLogger(__name__)

#: If the helper has not answered after this time in seconds, repeat the request. The helper answers
#: a repeated request in the same way.
_ASK_AGAIN_S = 20.0


class Leader:
    """Leads one run: passes messages to the coordinator and carries out its decisions. ``port``,
    the connection to the broker, must hold the leader's lock. The ledger must be in this leader's
    epoch.
    """

    SAVED = saved_fields("coordinator", "_intake", "_ledger", "_answered")

    def __init__(
        self,
        coordinator: Coordinator,
        ledger: Ledger,
        port: AggregatorPort,
        run: RunContext,
        observers: Sequence[Observer] = (),
    ) -> None:
        self.coordinator = coordinator
        #: The time of the coordinator's next timer.
        self.call_at = 0.0
        #: The way in which the run ended. None during the run.
        self.outcome: str | None = None
        self._participants = participants = Participants(coordinator, ledger, port, run)
        self.presence = participants.presence
        self._experiment = coordinator.experiment
        self._ledger = ledger
        self._port = port
        self._clock = run.now
        self._for_turns = run.for_turns
        self._client_names = {str(number): name for number, name in enumerate(run.client_names)}
        is_open = coordinator.turns.open.__contains__
        self._traces = TurnTraces(run.tracing, is_open) if run.tracing.on else None
        self.status = status = StatusObserver(coordinator, self.presence, ledger, port, run)
        self._observers: tuple[Observer, ...] = (
            participants,
            RunNotes(coordinator),
            ProgressLog(coordinator, ledger, run.now),
            *([self._traces] if self._traces else []),
            status.troubles,
            status.waits,
            status.evaluator,
            status,
            *observers,
        )
        self._releases = OtherReleases(coordinator.run)
        self._replies = RejectionReplies(port, coordinator.run)
        self._namesakes = Namesakes()
        self._intake = Intake(port, participants.senders, resumes=ledger.durable)
        self._states = StateService(coordinator, ledger, port, run.shared_state)
        self._declarations = port.declarations()
        #: How many updates may wait for the ledger.
        self._hold_at_most = 0
        #: The open request to the helper, and the time when the leader repeats this request.
        self._asked: UnmaskRequest | None = None
        self._ask_again_at = 0.0
        #: The model whose parts were sent early, before the ledger had stored its version.
        self._ahead: Envelope | None = None
        #: According to the current message: how many bytes of models its sender has received.
        self._fetched_bytes = 0
        #: Turns up to this number were issued before this aggregator started. The aggregator issues
        #: these turns again, although the queue or the ledger may already have their answers.
        self._answered = ledger.newest_turn()

    def start(self, initial: Tensors | None) -> None:
        """Publish the model, issue turns and start to receive messages."""
        if self.coordinator.phase == "running":
            self._check_disk_space()
        elif initial is not None:
            check_initial(initial)
        self._states.start()
        self.coordinator.liveness.without_reports.update(self._experiment.residents)
        self._participants.expect_workers()
        # These effects publish an existing model. The model's size limits the size of later
        # updates.
        self._execute(self.coordinator.start(self._clock(), initial), None)
        self._hold_at_most = self._intake.begin()
        self._participants.begin()
        self._execute(self.coordinator.hold_at_most(self._hold_at_most), None)

    def resume(self, model: GlobalModel) -> None:
        """Instead of ``start``: continue with this model, after a simulation has put back the state
        of a checkpoint.
        """
        self._execute([Publish(model), *self.coordinator.resume()], None)

    def pump(self, timeout_s: float) -> bool:
        """Carry out actions that are due, or handle one message. Returns False if no action was due
        and no message arrived in time.
        """
        for observer in self._observers:
            observer.tick()
        now = self._clock()
        if self._asked is not None:
            return self._await_masks(self._asked, timeout_s)
        if (declarations := self._port.declarations()) != self._declarations:
            self._declarations = declarations
            self._execute(self.coordinator.on_broker_repaired(), None)
        if now >= self.call_at:
            self._participants.check_connection()
            self._execute(self.coordinator.on_timer(now), None)
            return True
        delivery = self._port.receive(min(self.call_at - now, timeout_s))
        if delivery is not None:
            self._on_delivery(delivery)
            self._states.forget_update()
        return delivery is not None

    def _await_masks(self, asked: UnmaskRequest, timeout_s: float) -> bool:
        """Receive only the helper's answer, and no updates, because a closed buffer must not
        change.
        """
        envelope = self._port.receive_masks(timeout_s)
        if envelope is None:
            if self._clock() >= self._ask_again_at:
                _log.warning("waiting for the helper to unmask version %d", asked.version)
                self._ask(asked)
            return False
        self._releases.hear(envelope, "the helper")
        try:
            masks = envelope.message()
        except DecodeError:
            return True
        if not isinstance(masks, Masks) or masks.request != asked.digest:
            return True  # the answer to an earlier request
        if masks.refused is None and spec(masks.tensors) != {
            "masks/words": ("uint32", (asked.words,))
        }:
            return True
        self._asked = None
        started = time.perf_counter()
        effects = self.coordinator.on_masks(masks, self._clock())
        self._timed("fold", started)
        self._execute(effects, None)
        return True

    def _ask(self, request: UnmaskRequest) -> None:
        self._asked, self._ask_again_at = request, self._clock() + _ASK_AGAIN_S
        self._port.ask_helper(Envelope.of(request), _ASK_AGAIN_S)

    def pause(self) -> None:
        """Save the open buffer, so that a restart repeats no training."""
        self._participants.save()
        self._execute(self.coordinator.pause(), None)

    def leave(self) -> None:
        """Tell the observers that this leader stops."""
        for observer in self._observers:
            observer.end(self.outcome or "stopped")

    def _record_unsaved_attribute(self) -> None:
        own = find_user_strategy(self.coordinator.plugins[0])
        if own and own.attributes.changed and "unsaved_attribute" not in self._ledger.meta:
            self._ledger.record_unsaved_attribute(own.attributes.changed)

    def _check_disk_space(self) -> None:
        """Log how much disk space the stored updates will need. Raises: UserError if the disk has
        too little space.
        """
        if self._experiment.aggregation.keep_updates:
            expected = self.coordinator.buffer.expected
            rules = self.coordinator.admission.rules
            update = transforms.sent_spec(rules.steps, expected, rules.code)
            kept = self._ledger.kept()
            _log.info(space_for_updates(self._experiment, self._ledger.folder, update, *kept))

    # ---- messages

    def _on_delivery(self, delivery: Delivery) -> None:
        envelope = delivery.envelope
        self._releases.hear(envelope)
        if REFUSES_PROTOCOL in envelope.headers and envelope.mismatch is None:
            self._port.ack([] if delivery.is_event else [delivery])
            return
        if delivery.is_event:
            self._on_event(envelope)
            return
        # ``after`` may lower the limit of unacked messages. With a lower limit, the port delivers
        # the next message only after some messages were acked.
        most = self._intake.after(delivery)
        if most != self._hold_at_most:
            self._hold_at_most = most
            self._execute(self.coordinator.hold_at_most(most), None)
        self._fetched_bytes = 0
        try:
            message = self._intake.message_of(envelope, self._states.offer is not None)
        except UnusableMessage as error:
            if error.reason == "incomplete" and self._ledger.seen(envelope.message_id):
                # The ledger already has this update. The aggregator acked the update's parts, but
                # stopped before it acked the notice.
                self._execute([Duplicate(envelope.message_id)], delivery)
                return
            self._reject(delivery, error.reason, error.detail)
            return
        delivery = with_own_id(delivery, message)
        envelope = delivery.envelope
        self._participants.on_answer(message, envelope)
        if isinstance(message, ClientFailed) and PASSED in envelope.headers:
            if was_lost := RETURNED in envelope.headers:
                self._participants.on_lost_turn(message)
            self._execute(self.coordinator.on_pass(message, self._clock(), was_lost), delivery)
            return
        if isinstance(message, ClientUpdate):
            self._refuse_namesakes(message, delivery)
            self._fetched_bytes = message.received_bytes
            delivery, message = self._states.take_from(delivery, message)
            envelope = delivery.envelope
        if isinstance(message, Evaluation) and not self._ledger.takes_evaluation(
            message.version, message.worker
        ):
            self._reject(delivery, "evaluated")
            return
        # An earlier rejection stays valid, even if the run was resumed or its limits have changed.
        before = self._ledger.reason_rejected(envelope.message_id, envelope.sha256)
        if before in OF_THEIR_TIME or (before is not None and delivery.delivery_count > 0):
            self._reject(delivery, before)
            return
        seen_in = self._seen_in(message)
        if seen_in == "buffer" and delivery.delivery_count == 0:
            # This is a second copy of an update that is in the open buffer. Save the buffer before
            # acking the copy, because the broker may dead-letter the first copy, which is not acked
            # yet.
            self.pause()
            seen_in = "ledger"
        since_ns = time.time_ns()
        started = time.perf_counter()
        effects = self.coordinator.on_update(message, seen_in, self._clock())
        self._timed("fold", started)
        if self._traces is not None:
            self._traces.trace_handling(message, envelope.headers, since_ns, effects)
        self._execute(effects, delivery)

    def _refuse_namesakes(self, update: ClientUpdate, delivery: Delivery) -> None:
        site = update.client
        is_current = update.run == self.coordinator.run and not delivery.delivery_count
        if not (is_current and site in self._experiment.residents):
            return
        for other in self._namesakes.exposed_by(site, update.base_version, delivery.envelope):
            self._replies.send(other, "name_in_use")
            _log.warning(
                f"two programs take part under the same name, {site}. The later one is refused",
                extra={"kind": f"name of {site}"},
            )

    def _on_event(self, envelope: Envelope) -> None:
        try:
            event = envelope.message()
        except DecodeError as error:
            self._replies.send(envelope, "undecodable", str(error))
            return
        senders = self._participants.senders
        if isinstance(event, StateRequest) and senders.may_speak_for(None, envelope.user_id):
            self._states.answer(event, envelope)
        if isinstance(event, Event) and event.run.run_id == self.coordinator.run.run_id:
            if senders.may_speak_for(event.worker, envelope.user_id):
                self.coordinator.liveness.without_reports.discard(event.worker)
            self._execute(self._participants.on_event(event, envelope), None)

    def _seen_in(self, message: FromWorker) -> Literal["ledger", "buffer"] | None:
        if not isinstance(message, ClientUpdate):
            return None
        open_turn = message.update_id in self.coordinator.turns.open
        if open_turn and message.turn > self._answered:
            return None  # if the update were recorded, its turn would be closed
        if not open_turn:
            self._answered = max(self._answered, message.turn)
        if message.update_id in self._intake.unacked:
            return "buffer"
        return "ledger" if self._ledger.seen(message.update_id) else None

    # ---- effects

    def _execute(self, effects: Iterable[Effect], delivery: Delivery | None) -> None:
        for effect in effects:
            self._do(effect, delivery)
            for observer in self._observers:
                observer.after(effect)

    def _do(self, effect: Effect, delivery: Delivery | None) -> None:
        if isinstance(effect, CallAt):
            self.call_at = effect.time
            return
        if isinstance(effect, Hold):
            self._hold(effect.update_id, _require_delivery(delivery))
            return
        ledger = self._ledger
        elapsed_s = self.coordinator.elapsed_s(self._clock())
        match effect:
            case Duplicate():
                again = _require_delivery(delivery).delivery_count > 0
                ledger.record_duplicate(
                    None if again else self._traffic(_require_delivery(delivery))
                )
                self._port.ack([_require_delivery(delivery)])
            case Reject(_, reason, detail):
                self._reject(_require_delivery(delivery), reason, detail)
            case RecordFailure(failure, asked):
                again = delivery is not None and delivery.delivery_count > 0
                sender = self._sender(delivery) if delivery else ""
                ledger.record_failure(failure, asked, again, sender)
                self._port.ack([delivery] if delivery else [])
                name = self._client_names.get(failure.client, failure.client)
                said = f"client {one_line(name)} failed: {one_line(failure.reason)}"
                _log.warning(said, extra={"kind": "failed"})
            case SkipFailure():
                self._port.ack([_require_delivery(delivery)])
            case RecordEvaluation(evaluation, heard):
                ledger.record_evaluation(evaluation, elapsed_s, heard)
                if not is_mean(evaluation.worker):
                    self._port.ack([_require_delivery(delivery)])
            case RecordSiteResult(site, evaluation):
                ledger.record_site_result(site, evaluation)
                self._port.ack([_require_delivery(delivery)])
            case RecordDropouts(assignments):
                ledger.record_dropouts(assignments)
            case MakeVersion():
                if effect.version == 0:
                    self._check_disk_space()
                keep = self._experiment.aggregation.keep_versions
                if effect.model is not None:
                    self._ahead = self._envelope(effect.model)
                    self._port.send_ahead(self._ahead)
                started = time.perf_counter()
                made_s = elapsed_s if effect.at_s is None else effect.at_s
                states = self._states.version_made()
                self._participants.save()
                ledger.make_version(effect, self._intake.unacked, made_s, keep, states)
                self._timed("commit", started)
                self._intake.ack()
                self._record_unsaved_attribute()
            case SaveBuffer():
                ledger.save_buffer(effect, self._intake.unacked, elapsed_s)
                self._intake.ack()
            case RejectBuffer(client, reason):
                ledger.reject_buffer(reason, client if is_site(client) else "")
                self._replies.take_back(client, reason)
                _log.warning(f"rejected the first update of {client} ({reason}: {REASONS[reason]})")
            case RecordDeparture(site):
                ledger.record_departure(site)
            case Unmask(request):
                ledger.check_lead()
                self._ask(request)
            case Publish(model):
                # If there was no transaction before this publish, only this check detects a newer
                # leader.
                ledger.check_lead()
                started = time.perf_counter()
                self._publish(model)
                self._timed("publish", started)
            case Assign(assignments):
                assignments = [self._with_extras(turn) for turn in assignments]
                if self._traces is None:
                    self._assign([Envelope.of(one) for one in assignments], effect)
                else:
                    with self._traces.issuing(assignments) as envelopes:
                        self._assign(envelopes, effect)
            case Finish(status, detail, unused, unfinished):
                self._participants.finish(status)
                ledger.finish(status, detail, unused, self._intake.unacked, elapsed_s, unfinished)
                self._intake.ack()
                self.outcome = status

    def _with_extras(self, turn: Assignment) -> Assignment:
        if self._for_turns is None or turn.kind != "train":
            return turn
        tensors = (turn.tensors or {}) | self._for_turns(turn.version)
        return turn.model_copy(update={"tensors": tensors})

    def _assign(self, turns: Sequence[Envelope], effect: Assign) -> None:
        headers: dict[str, int | str] = {COPY: 1} if effect.needs_other_worker else {}
        if self.coordinator.phase == "initialising":  # these turns come with a plan
            headers |= self._participants.task_headers
        if effect.only_for:
            headers[ONLY_FOR] = " ".join(map(worker_key, effect.only_for[:MAX_ENTRIES]))
        elif self._participants.has_real_workers:
            headers[ONLY_FOR] = EVERYBODY  # ``other_releases`` says why
        if headers:
            turns = [replace(turn, headers={**turn.headers, **headers}) for turn in turns]
        self._port.assign(turns, effect.expires_s)

    def _timed(self, stage: str, started: float) -> None:
        """Tell the observers how long a stage took. ``started``: by ``time.perf_counter``."""
        seconds = time.perf_counter() - started
        for observer in self._observers:
            observer.timed(stage, seconds)

    def _hold(self, update_id: str, delivery: Delivery) -> None:
        if update_id not in self._intake.unacked:
            if self._ledger.keeps_updates:
                self._ledger.keep_update(update_id, delivery.envelope.body_with_client())
            self._states.keep()
            self._replies.note_accepted(delivery.envelope)
        self._intake.hold(update_id, delivery)

    def _sender(self, delivery: Delivery) -> str:
        """The user whom the broker has verified, or "". For our own, the site that uses it."""
        user, site = delivery.envelope.user_id or "", str(delivery.envelope.headers.get("client"))
        is_shared = user == self._port.user and site in self.coordinator.experiment.residents
        return site if is_shared else user

    def _reject(self, delivery: Delivery, reason: str, detail: str = "") -> None:
        envelope = delivery.envelope
        again = delivery.delivery_count > 0
        sha256 = envelope.sha256()
        sender = self._sender(delivery)
        self._ledger.record_rejection(
            sha256, envelope.message_id, reason, again, sender, self._traffic(delivery)
        )
        self._replies.send(envelope, reason, detail)
        if reason in OF_THEIR_TIME:
            # The message is valid but late, so nobody needs a copy.
            self._port.ack([delivery])
            self._participants.on_rejection(sender, reason)
        else:
            self._port.reject(delivery, reason)
            of = f" of {one_line(sender)}" if sender else ""
            said = f"rejected a message{of} ({reason}: {detail or REASONS[reason]})"
            _log.warning(said, extra={"kind": f"{reason}{of}", "every_s": LOGGED_EVERY_S})

    def _envelope(self, model: GlobalModel) -> Envelope:
        """Returns the message with the model."""
        if len(model.tensors) > MAX_TENSORS:
            raise UserError(
                f"the model and what the strategy sends with it are {len(model.tensors):,} "
                f"tensors, but a message can contain only {MAX_TENSORS:,}. Send fewer weights with "
                "[weights], or combine several tensors into one."
            )
        headers = self._participants.model_headers()
        if self._states.offer is not None:
            headers |= self._states.offer.headers()
        return Envelope.of(model, headers)

    def _traffic(self, delivery: Delivery) -> Traffic:
        """Returns the traffic of the current message, including the models that its sender
        received.
        """
        return Traffic(1, delivery.envelope.size, self._fetched_bytes)

    def _publish(self, model: GlobalModel) -> None:
        envelope = self._ahead
        self._ahead = None
        if envelope is None or envelope.content is not model:
            envelope = self._envelope(model)
        elif _are_same_arrays(model.tensors, self.coordinator.buffer.model):
            # The ledger has just hashed these arrays, and all clients would wait for another hash.
            envelope = replace(envelope, weights_sha256=self._ledger.hash_of(model.version))
        envelope = self._participants.with_news(envelope, model)
        if not model.asks_for_weights:
            self._intake.fit(envelope)
            hold_s = self._experiment.aggregation.hold_s
            self.coordinator.hold_for(self._intake.patience(hold_s))
        self._participants.send_model(envelope)


def _are_same_arrays(one: Tensors, other: Tensors) -> bool:
    """Returns whether both have the same objects, under the same names and in the same order."""
    return [*one] == [*other] and all(one[name] is other[name] for name in one)


def _require_delivery(delivery: Delivery | None) -> Delivery:
    assert delivery is not None, "this effect answers a delivery"
    return delivery
