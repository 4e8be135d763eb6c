"""Ports of the embedded broker behind a connection that fails.

Around every call is a point where the process may end, be stopped, or lose its connection. What a
port over RabbitMQ does about a lost connection is done here: it takes the lead again where nobody
else has it, and publishes again what was not confirmed.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from fluffle.broker import Delivery, Envelope
from fluffle.broker.embedded import EmbeddedAggregatorPort, EmbeddedWorkerPort
from fluffle.schemas.codec import MAX_MESSAGE_BYTES

if TYPE_CHECKING:
    from tests.chaos.model.world import World

Order = tuple[int, int, int, int]


class FaultyAggregatorPort:
    """``AggregatorPort``."""

    user = None

    def __init__(self, world: World) -> None:
        self.inner: EmbeddedAggregatorPort = world.broker.aggregator()
        self._world = world
        self._has_led = False

    def lead(self, timeout_s: float) -> bool:
        until = self._world.scheduler.now + timeout_s
        self._reach("lead")
        while True:
            if self.inner.lead(0.0):
                self._has_led = True
                self._done("led")
                return True
            if self._world.scheduler.now >= until:
                return False
            self._world.scheduler.wait(until)
            self._find_broker()

    @property
    def outranked(self) -> bool:
        return self.inner.outranked

    def latest_model(self, timeout_s: float = 2.0) -> Envelope | None:
        self._reach("latest_model")
        return self.inner.latest_model()

    def send_ahead(self, envelope: Envelope) -> None:
        self.inner.send_ahead(envelope)

    def publish_model(self, envelope: Envelope) -> None:
        self._reach("publish_model")
        envelope = self._world.wire(envelope)
        self._world.watch.published(envelope)
        with self._world.publishing():
            self._confirmed(lambda: self.inner.publish_model(envelope))
        self._done("published_model")

    def assign(self, envelopes: Sequence[Envelope], expires_s: float) -> None:
        self._reach("assign")
        envelopes = [self._world.wire(envelope) for envelope in envelopes]
        self._confirmed(lambda: self.inner.assign(envelopes, expires_s))
        self._done("assigned")

    # Status messages go by the real clock: nothing that they ask for may move a schedule.

    def show(self, snapshot: bytes) -> None:
        pass

    def depths(self) -> Mapping[str, tuple[int, int | None]]:
        return {}

    def hears(self) -> bool:
        return True

    def declarations(self) -> int:
        return 0

    def waits(self) -> str:
        return ""

    def is_site(self, user: str) -> bool:
        return self.inner.is_site(user)

    def can_send_states(self) -> bool:
        return True

    def send_state(self, request: Envelope, answer: Callable[[], Envelope]) -> None:
        self._reach("send_state")
        self._confirmed(lambda: self.inner.send_state(request, lambda: self._world.wire(answer())))
        self._done("sent_state")

    def purge_assignments(self) -> int:
        self._reach("purge_assignments")
        return self.inner.purge_assignments()

    def consume(
        self, prefetch: int, largest: int = MAX_MESSAGE_BYTES, ahead: int | None = None
    ) -> None:
        self._reach("consume")
        self.inner.consume(prefetch, largest, ahead)

    def receive(self, timeout_s: float) -> Delivery | None:
        until = self._world.scheduler.now + timeout_s
        self._reach("receive")
        while True:
            delivery = self.inner.receive(0.0)
            if delivery is not None:
                self._done(f"received {delivery.envelope.message_id} ({delivery.delivery_count})")
            if delivery is not None or self._world.scheduler.now >= until:
                return delivery
            self._world.scheduler.wait(until)
            self._find_broker()

    def ack(self, deliveries: Iterable[Delivery]) -> None:
        deliveries = list(deliveries)
        self._reach("ack")
        for delivery in deliveries:
            self._world.watch.acked(delivery)
        if self._world.strikes("ack"):
            self._world.disconnect(self.inner)
        else:
            self.inner.ack(deliveries)
        self._done(f"acked {[d.envelope.message_id for d in deliveries]}")

    def reject(self, delivery: Delivery, reason: str) -> None:
        self._reach(f"reject {reason}")
        broker = self._world.broker
        if delivery.receipt not in broker.updates._held.get(self.inner, ()):
            return  # it comes again

        def copy() -> None:
            self.inner._check_lead()
            with broker.changed:
                broker.bury(delivery.envelope, reason)

        self._confirmed(copy)
        self._done("copied")
        self._world.watch.acked(delivery)
        self.inner.ack([delivery])
        self._done("rejected")

    def close(self) -> None:
        self.inner.close()
        self._world.scheduler.stir()

    def _reach(self, what: str) -> None:
        """Before an effect."""
        self._world.point(what)
        self._find_broker()

    def _find_broker(self) -> None:
        """The broker is there, and the lead ours again if it is nobody's."""
        self._world.wait_for_broker()
        if self._has_led and self._world.broker.leader is None:
            self._world.broker.leader = self.inner

    def _confirmed(self, publish: Callable[[], None]) -> None:
        publish()
        if self._world.strikes("confirm"):
            publish()

    def _done(self, what: str) -> None:
        self._world.scheduler.stir()
        self._world.point(what)


class FaultyWorkerPort:
    """``WorkerPort``."""

    user: str | None = None

    def __init__(self, world: World, worker_id: str, slots: int) -> None:
        self.inner: EmbeddedWorkerPort = world.broker.worker(worker_id, slots)
        self._world = world
        #: What it has answered and seen confirmed.
        self._answered: set[str] = set()
        #: The turns whose slots are free again.
        self._released: set[object] = set()
        #: The clients and states of which a leader has said that they are outdated.
        self._outdated: set[tuple[str, str]] = set()
        self._wait_state = self.inner.wait_state
        self.inner.wait_state = self._await_state

    def newest_model(self) -> Envelope | None:
        self._world.point("newest_model")
        return self.inner.newest_model()

    def drop_download(self) -> None:
        pass

    def forget_model(self, envelope: Envelope) -> None:
        self.inner.forget_model(envelope)

    def wait_model(self, newer_than: Order | None, timeout_s: float) -> Envelope | None:
        until = self._world.scheduler.now + timeout_s
        self._world.point("wait_model")
        while True:
            envelope = self.inner.wait_model(newer_than, 0.0)
            if envelope is not None or self._world.scheduler.now >= until:
                return envelope
            self._world.scheduler.wait(until)

    wait_notice = wait_model

    @property
    def bytes_down(self) -> int:
        return self.inner.bytes_down

    def want_exact_models(self) -> None:
        self.inner.want_exact_models()

    def progress(self) -> None:
        return None

    def receive_assignment(self, timeout_s: float) -> Delivery | None:
        until = self._world.scheduler.now + timeout_s
        self._reach("receive_assignment")
        while True:
            delivery = self.inner.receive_assignment(0.0)
            if delivery is not None:
                self._world.watch.took_turn(self.inner, self._released)
                self._world.point(f"took {delivery.envelope.message_id}")
            if delivery is not None or self._world.scheduler.now >= until:
                return delivery
            self._world.scheduler.wait(until)
            self._find_broker()

    def release(self, delivery: Delivery) -> None:
        self._released.add(delivery.receipt)
        self.inner.release(delivery)
        self._world.scheduler.stir()
        self._world.point(f"released {delivery.envelope.message_id}")

    def ack(self, delivery: Delivery) -> None:
        self._reach("ack")
        turn = delivery.envelope.message()
        if (turn.client, turn.after) not in self._outdated:
            self._world.watch.turn_acked(delivery, self._answered, self.inner.newest_model())
        self.inner.ack(delivery)
        self._world.scheduler.stir()
        self._world.point(f"acked {delivery.envelope.message_id}")

    def submit(self, envelope: Envelope) -> None:
        self._reach("submit")
        if envelope.bulk and self.inner._slots:
            self._world.upload()
        envelope = self._world.wire(envelope)
        self.inner.submit(envelope)
        self._world.sent(envelope)
        self._world.point(f"submitted {envelope.message_id}, not confirmed")
        if self._world.strikes("confirm"):
            self._reach("submit again")
            self.inner.submit(envelope)
            self._world.sent(envelope)
        self._answered.add(envelope.message_id)
        self._world.point("confirmed")

    def fetch_state(self, request: Envelope, is_wanted: Callable[[], bool]) -> Envelope | None:
        self._reach("fetch_state")
        envelope = self.inner.fetch_state(self._world.wire(request), is_wanted)
        if envelope is not None and (answer := envelope.message()).outdated:
            self._outdated.add((request.message().client, answer.name))
        self._world.point("fetched_state")
        return envelope

    def _await_state(self, key: str, timeout_s: float) -> Envelope | None:
        until = self._world.scheduler.now + timeout_s
        self._world.scheduler.stir()
        while (answer := self._wait_state(key, 0.0)) is None and self._world.scheduler.now < until:
            self._world.scheduler.wait(until)
            self._find_broker()
        return answer

    def submit_only_if(self, is_allowed: Callable[[], bool]) -> None:
        self.inner.submit_only_if(is_allowed)

    def emit(self, envelope: Envelope) -> None:
        if envelope.headers.get("kind") == "training" and not self.inner._slots:
            return  # a site's reports follow the real clock, and events may be lost
        self._world.point("emit")
        self.inner.emit(envelope)

    def close(self) -> None:
        self.inner.close()
        self._world.scheduler.stir()

    def _reach(self, what: str) -> None:
        self._world.point(what)
        self._find_broker()

    def _find_broker(self) -> None:
        self._world.wait_for_broker()
