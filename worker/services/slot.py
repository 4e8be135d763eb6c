"""One slot of a worker: a thread that trains turns with one compiled trainer.

The slot runs a turn (``fluffle.worker.services.turn``) in real time, and acks the turn after the
broker has confirmed the answer. If the worker is stopped before there is an answer, the slot does
not ack the turn, and the broker gives the turn to another worker.

    trainer     [ train A        ][ train B        ][ train C
    uploads                       [ update A ]ack   [ update B ]ack
    downloads          [ model   ]       [ model   ]

A slot takes a turn only when its trainer is free. To take none, it delays the ack of its last turn.

If another worker has answered the same turn, the slot stops its training when the next version
arrives. JAX and an ``ArrayTask`` finish their training first.
"""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

from fluffle.broker import Delivery, Envelope, MessageTooLarge
from fluffle.broker.tracing import Span
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    DecodeError,
    Message,
    Plan,
)
from fluffle.schemas.wire.headers import COPY, EVERYBODY, ONLY_FOR
from fluffle.schemas.wire.worker_news import worker_key
from fluffle.worker.engines.registry import make_slot_trainer
from fluffle.worker.services import turn as steps
from fluffle.worker.services.slot_context import SlotContext
from fluffle.worker.services.turn_answers import passed_turn
from fluffle.worker.services.turn_runner import SlotTurn, TurnRunner
from fluffle.worker.services.uploads import Uploads
from fluffle.worker.training.interface import LocalTrainer
from fluffle.worker.training.progress import WorkPhase, begin_phase

_log = logging.getLogger(__name__)

_LOOK_UP_S = 0.5
#: A slot that has passed all waiting turns takes none for this time, in seconds.
_PASS_S = 1.0


class Slot:
    """One slot of a worker. It waits for turns, and trains one client after another until the
    worker stops. Raises: Closed when the connection to the broker is closed.
    """

    def __init__(
        self, worker: SlotContext, make_trainer: Callable[[Plan], LocalTrainer] = make_slot_trainer
    ) -> None:
        self._worker = worker
        self._port = worker.port
        #: Set when the worker should stop.
        self._stop = worker.shutdown.told
        self._news = worker.news
        #: The turns that this slot has passed since it last trained or paused.
        self._passed: set[str] = set()
        #: Whether it has backed off since it last trained, so that the log says it only once.
        self._has_backed_off = False
        self._uploads = Uploads(worker.threads)
        if worker.standby:
            make_trainer = partial(worker.standby.load, make_trainer, worker.simulate_devices)
        self._runner = TurnRunner(worker, make_trainer, self._uploads)

    def run(self) -> None:
        """Take turns until the worker stops."""
        while not self._stop.is_set():
            self._uploads.check()
            again = self._worker.returned.issued_again()
            delivery = again or self._port.receive_assignment(_LOOK_UP_S)
            if delivery is not None:
                self._handle_delivery(delivery)
            elif self._worker.standby and not self._worker.standby.has_claim:
                self._runner.free_trainer()
        self._uploads.wait()

    def _handle_delivery(self, delivery: Delivery) -> None:
        try:
            assignment = delivery.envelope.message()
        except DecodeError as error:
            _log.warning(f"ignored a turn that cannot be read: {error}")
            self._port.ack(delivery)
            return
        if not isinstance(assignment, Assignment) or self._news.is_finished(assignment):
            self._port.ack(delivery)
            return
        if self._was_lost(assignment, delivery):
            self._worker.shutdown.submit(
                passed_turn(assignment, self._worker.worker_id, was_lost=True)
            )
            self._port.ack(delivery)
            return
        if self._should_pass(assignment, delivery):
            self._pass(assignment, delivery)
            return
        if self._lacks_room(assignment):
            self._worker.shutdown.submit(passed_turn(assignment, self._worker.worker_id))
            self._port.ack(delivery)
            return
        done = self._worker.returned.begin(assignment, delivery)
        if done is not None:
            _log.info(
                f"client {assignment.client}'s turn was delivered again; this worker %s",
                "has already answered this turn" if done else "is already training this turn",
            )
            self._ack(done)
            return
        self._passed.clear()
        self._has_backed_off = False
        turn = SlotTurn(assignment, delivery, self._begin_span(delivery))
        with self._forgotten_on_error(turn):
            is_handed_over = self._work_on(turn)
        if not is_handed_over:
            self._end(turn)
        if assignment.plan is not None and not self._stop.is_set():
            self._runner.compile_ahead(assignment.plan)
        self._runner.wait_simulated(turn.pause_s, assignment.run)

    def _was_lost(self, assignment: Assignment, delivery: Delivery) -> bool:
        """Only the leader knows whether a turn that comes back still needs a training. Its update
        may be on its way, with noise that must not be drawn again, or it may kill each worker.
        """
        if assignment.kind != "train" or not delivery.delivery_count:
            return False
        return not (self._worker.returned.has_tried(assignment) or self._is_void(assignment))

    def _is_void(self, assignment: Assignment) -> bool:
        return steps.verdict(assignment, self._runner.newest_model()) == "drop"

    def _lacks_room(self, assignment: Assignment) -> bool:
        standby = self._worker.standby
        if standby is None or self._is_void(assignment):
            return False
        return not standby.admits(assignment, self._stop)

    def _should_pass(self, assignment: Assignment, delivery: Delivery) -> bool:
        is_tried = COPY in delivery.envelope.headers and self._worker.returned.has_tried(assignment)
        only_for = str(delivery.envelope.headers.get(ONLY_FOR) or EVERYBODY)
        is_for_others = only_for != EVERYBODY and worker_key(self._worker.worker_id) not in only_for
        if not (is_tried or is_for_others or self._news.must_back_off(assignment)):
            return False
        return not self._is_void(assignment)

    def _pass(self, assignment: Assignment, delivery: Delivery) -> None:
        """Leave a turn to the other workers. The slot pauses only when a turn comes round again.
        Otherwise, two workers could each keep getting the turn that only the other can train.
        """
        self._worker.shutdown.submit(passed_turn(assignment, self._worker.worker_id))
        must_back_off = self._news.must_back_off(assignment)
        if must_back_off and not self._has_backed_off:
            self._has_backed_off = True
            _log.info(
                "this worker takes no turns for a while, because other workers finish a round "
                "sooner without it, or have trained the clients that failed here",
                extra={"kind": "backoff"},
            )
        if must_back_off or assignment.assignment_id in self._passed:
            self._passed.clear()
            while not self._stop.wait(_PASS_S) and self._news.must_back_off(assignment):
                pass
        else:
            self._passed.add(assignment.assignment_id)
        self._port.ack(delivery)

    def _begin_span(self, delivery: Delivery) -> Span:
        headers = delivery.envelope.headers
        turn = self._worker.tracing.sender_of(headers)
        turn.waited(headers, "assignments", time.time_ns())
        return turn.start(
            "work", worker=self._worker.worker_id, came_back=int(delivery.delivery_count > 0)
        )

    def _ack(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            self._port.ack(delivery)

    def _reported(self, assignment: Assignment) -> AbstractContextManager[None]:
        """Inside this context, the aggregator hears of this thread's work on the turn."""
        at_work = self._worker.at_work
        return at_work.on(assignment.client, lambda: not self._news.is_finished(assignment))

    def _work_on(self, turn: SlotTurn) -> bool:
        """Train the turn, and send its answer. Returns True if the answer is still being sent, by a
        thread that will end the turn.
        """
        turn_limiter = self._worker.turn_limiter
        if not turn_limiter.enter(self._port, self._stop):
            return False
        try:
            with self._reported(turn.assignment):
                began = self._worker.threads.now()
                crashes = self._worker.crashes
                with crashes.during(turn.assignment) if crashes else nullcontext():
                    self._runner.run(turn)
                return self._send_answer(turn, self._worker.threads.now() - began)
        finally:
            turn_limiter.leave(self._port)

    def _send_answer(self, turn: SlotTurn, work_s: float) -> bool:
        if turn.answer is None:
            return False
        begin_phase(WorkPhase.UPLOAD)
        self._uploads.wait()
        self._worker.returned.answering(turn.assignment)
        is_update = isinstance(turn.answer, ClientUpdate)
        if not is_update or turn.pause_s or not self._uploads.pays_to_overlap(work_s):
            self._submit(turn)
            return False
        self._uploads.overlap(partial(self._submit_and_end, turn), work_s)
        if not self._stop.is_set():
            self._port.release(turn.delivery)
        return True

    def _submit_and_end(self, turn: SlotTurn) -> None:
        with self._forgotten_on_error(turn), self._reported(turn.assignment):
            self._submit(turn)
        self._end(turn)

    @contextmanager
    def _forgotten_on_error(self, turn: SlotTurn) -> Iterator[None]:
        """After an error, the turn is not acked, so it returns to the broker."""
        try:
            yield
        except BaseException:
            turn.span.end(sent="nothing")
            self._worker.returned.end(turn.assignment, answered=False)
            raise

    def _end(self, turn: SlotTurn) -> None:
        """Ack a turn that is answered or useless."""
        sent = turn.answer
        turn.answer, turn.state = None, {}
        turn.span.end(sent=sent.type if sent is not None else "nothing")
        deliveries = self._worker.returned.end(turn.assignment, sent is not None)
        if sent is None and self._stop.is_set():
            return  # not acked: the turn returns to the broker
        is_update = isinstance(sent, ClientUpdate)
        if self._worker.standby and sent and not (is_update and turn.assignment.plan):
            self._worker.standby.answered(has_trained=is_update)
        self._ack(deliveries)
        self._worker.on_turn(sent)

    def _submit(self, turn: SlotTurn) -> None:
        """Send the turn's answer. If an update is too large, send a failure instead."""
        answer = turn.answer
        if isinstance(answer, ClientUpdate):
            try:
                with self._uploads.timed():
                    tensors = answer.tensors | turn.state
                    self._send(turn, answer.model_copy(update={"tensors": tensors}))
            except MessageTooLarge as error:
                answer = turn.answer = self._runner.failure(turn.assignment, 0, error)
        if isinstance(answer, ClientFailed):
            self._send(turn, answer)

    def _send(self, turn: SlotTurn, message: Message) -> None:
        with turn.span.start("submit") as span:
            self._worker.shutdown.submit(Envelope.of(message, span.headers()))
