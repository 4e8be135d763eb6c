"""A turn that the broker takes back while it is trained is trained once, however often it comes."""

import threading
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker import Delivery, Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Assignment, ClientUpdate, Experiment, RunStamp
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.redelivered_turns import RedeliveredTurns
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.slot import Slot
from fluffle.worker.services.slot_context import SlotContext
from tests.plugins.users_trainer import WEIGHTS, UsersTrainer
from tests.worker.sharing import shared

EXPERIMENT = Experiment.model_validate(
    {
        "experiment": {"versions": 3},
        "task": {"clients": 2},
        "participation": {"concurrency": 2, "assignment_deadline_s": 1e6},
        "aggregation": {"quorum": 2, "deadline_s": 1e6},
        "evaluation": {"every_updates": 0},
    }
)


class LongTraining(UsersTrainer):
    """Each training lasts longer than the broker leaves a turn with a worker."""

    def __init__(self, broker: EmbeddedBroker, port: object) -> None:
        super().__init__(None)
        self._broker, self._port = broker, port
        #: (run seed, client, turn) -> trainings.
        self.trainings: Counter[tuple[Any, ...]] = Counter()

    def train(self, base: Any, *about: Any) -> Any:
        self.trainings[tuple(map(str, about))] += 1
        with self._broker.changed:
            self._broker.assignments.give_back(self._port)
            self._broker.changed.notify_all()
        return super().train(base, *about)


@pytest.mark.parametrize("slots", [1, 2])
@pytest.mark.timeout(60)
def test_a_training_longer_than_the_brokers_timeout_is_done_once(
    tmp_path: Path, slots: int
) -> None:
    # Given a broker that takes every turn back before its training is over
    broker = EmbeddedBroker()
    port = broker.worker("w", slots)
    shutdown = Shutdown(port)
    trainer = LongTraining(broker, port)
    context = SlotContext(worker_id="w", port=port, shutdown=shutdown, states=ClientStates())
    threads = [
        threading.Thread(target=Slot(context, lambda plan: trainer).run)  # type: ignore[arg-type,return-value]
        for _ in range(slots)
    ]
    for thread in threads:
        thread.start()
    # When a run is led whose turns may take for ever
    service = AggregatorService(
        RunContext(EXPERIMENT, tmp_path, run_id="run", initial=WEIGHTS), broker.aggregator()
    )
    try:
        outcome = service.run()
    finally:
        shutdown.stop()
        for thread in threads:
            thread.join()
    # Then it ends, every turn was trained once, and no answer came twice
    assert outcome == "finished"
    assert set(trainer.trainings.values()) == {1}
    assert LedgerReader(tmp_path).count("updates WHERE turn > 0") == 6


class NeverAcks:
    """A port that loses its connection after each answer, so that the broker hands the turn on."""

    def __init__(self, broker: EmbeddedBroker, port: Any, sent: Counter[str]) -> None:
        self._broker, self._port, self._sent = broker, port, sent
        self._has_sent = False

    def submit(self, envelope: Envelope) -> None:
        self._port.submit(envelope)
        self._has_sent = envelope.type == ClientUpdate.type
        self._sent[envelope.message_id] += self._has_sent

    def ack(self, delivery: Delivery) -> None:
        if not self._has_sent:
            self._port.ack(delivery)

    def hand_on(self) -> None:
        with self._broker.changed:
            self._broker.assignments.give_back(self._port)
            self._broker.changed.notify_all()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._port, name)


@pytest.mark.parametrize("has_answered", [True, False])
@pytest.mark.parametrize("has_noise", [True, False])
@pytest.mark.timeout(60)
def test_a_turn_gets_one_update_whenever_its_worker_is_lost(
    tmp_path: Path, has_answered: bool, has_noise: bool
) -> None:
    steps = [{"kind": "clip", "norm": 1.0}, *[{"kind": "noise", "std": 0.1}] * has_noise]
    tables = EXPERIMENT.model_dump(exclude_unset=True) | {"update": steps}
    broker, sent = EmbeddedBroker(), Counter[str]()
    run = RunContext(Experiment.model_validate(tables), tmp_path, run_id="run", initial=WEIGHTS)
    service = AggregatorService(run, broker.aggregator())
    leading = threading.Thread(target=service.run)
    leading.start()

    def work(name: str, port: Any, **more: Any) -> tuple[Shutdown, threading.Thread]:
        shutdown = Shutdown(port)
        context = SlotContext(
            worker_id=name, port=port, shutdown=shutdown, states=ClientStates(), **more
        )
        thread = threading.Thread(target=Slot(context, UsersTrainer).run)  # type: ignore[arg-type]
        thread.start()
        return shutdown, thread

    lost = NeverAcks(broker, broker.worker("lost", 1), sent)
    if has_answered:
        answered = threading.Event()
        shutdown, thread = work("lost", lost, on_turn=lambda answer: answered.set())
        assert answered.wait(30)
        shutdown.stop()
        thread.join()
    else:
        assert lost.receive_assignment(30)
    lost.hand_on()
    other = NeverAcks(broker, port := broker.worker("other", 1), sent)
    other.ack = port.ack  # type: ignore[method-assign]
    shutdown, thread = work("other", other)
    try:
        leading.join(45)
    finally:
        service.stop()
        shutdown.stop()
        thread.join()
    assert (service.outcome, max(sent.values())) == ("finished", 1)


class FailsAtFirst(UsersTrainer):
    """Cannot make the weights of version 0 when it is asked for the first time."""

    asked = 0

    def initial(self) -> Any:
        self.asked += 1
        if self.asked == 1:
            raise ValueError("not yet")
        return WEIGHTS


class LateConfirms:
    """A port on which the confirm of a failure arrives after the aggregator's reply to it."""

    def __init__(self, port: Any) -> None:
        self._port, self._replied = port, threading.Event()
        self._fails = self._has_reply = False

    def submit(self, envelope: Envelope) -> None:
        self._fails = envelope.type == "client-failed"
        self._port.submit(envelope)
        if self._fails:
            assert self._replied.wait(30)

    def receive_assignment(self, timeout_s: float) -> Delivery | None:
        if self._has_reply:  # the other slot has dealt with the reply, and asks for more
            self._replied.set()
        delivery = self._port.receive_assignment(timeout_s)
        self._has_reply |= self._fails and delivery is not None
        return delivery

    def __getattr__(self, name: str) -> Any:
        return getattr(self._port, name)


@pytest.mark.timeout(60)
def test_a_turn_that_is_issued_again_in_reply_to_its_failure_is_trained(tmp_path: Path) -> None:
    # Given two slots, one of which fails, and is still sending this failure when the reply arrives
    broker, trainer = EmbeddedBroker(), FailsAtFirst(None)
    context = shared(LateConfirms(broker.worker("w", 2)), "w")
    slots = [Slot(context, lambda plan: trainer) for _ in range(2)]
    threads = [threading.Thread(target=slot.run, daemon=True) for slot in slots]
    for thread in threads:
        thread.start()
    # When a run is led that never gives up a turn
    service = AggregatorService(RunContext(EXPERIMENT, tmp_path, run_id="run"), broker.aggregator())
    try:
        # Then it ends all the same
        assert service.run() == "finished"
    finally:
        context.shutdown.stop()
        for thread in threads:
            thread.join()
    assert trainer.asked == 2


def test_what_is_asked_anew_is_trained_anew() -> None:
    # Given a turn that was answered
    turns, run = RedeliveredTurns(), RunStamp(run_id="run", run_started=1, epoch=1)
    turn = Assignment(run=run, assignment_id="run:1:0", client="0", turn=1, version=0)
    envelope = Envelope.of(turn)
    assert turns.begin(turn, Delivery(envelope, 0, 1)) is None
    assert [d.receipt for d in turns.end(turn, answered=True)] == [1]
    # When it comes back, it is done with; when its leader, or the next one, asks again, it is not
    again = Delivery(envelope, 1, 2)
    assert turns.begin(turn, again) == [again]
    assert turns.begin(turn, Delivery(envelope, 0, 3)) is None
    turns.end(turn, answered=True)
    later = turn.model_copy(update={"run": run.model_copy(update={"epoch": 2})})
    assert turns.begin(later, Delivery(envelope, 1, 4)) is None
    # And one that was not answered is trained when it comes back
    assert [d.receipt for d in turns.end(later, answered=False)] == [4]
    assert turns.begin(later, Delivery(envelope, 2, 5)) is None
