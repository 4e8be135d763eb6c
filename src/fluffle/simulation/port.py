"""The aggregator's access to the simulator, which hands over turns and answers without queues.

Under the virtual clock, one thread plays the aggregator and all clients. This thread takes every
turn and every answer at the moment when it was sent. So no message can wait, expire or be delivered
again, and nothing needs an ack. The embedded broker still keeps the newest model, and connects the
helper of secure aggregation.
"""

from collections import deque
from collections.abc import Iterable, Sequence

from fluffle.broker import Delivery, Envelope
from fluffle.broker.embedded import EmbeddedAggregatorPort, EmbeddedBroker
from fluffle.schemas import GlobalModel, Message


class DirectPort(EmbeddedAggregatorPort):
    """``AggregatorPort`` for the thread of a simulation. Not thread-safe."""

    def __init__(self, broker: EmbeddedBroker) -> None:
        super().__init__(broker)
        #: The newest model; None before version 0.
        self.model: GlobalModel | None = None
        #: The turns that no client has begun yet.
        self.turns: deque[Message] = deque()
        #: The messages that the aggregator has not received yet.
        self.answers: deque[Delivery] = deque()

    def submit(self, message: Message) -> None:
        """Send a message to the aggregator."""
        self.answers.append(Delivery(Envelope.of(message), 0, None))

    def can_send_states(self) -> bool:
        """Returns False, because the simulator has all states itself."""
        return False

    def publish_model(self, envelope: Envelope) -> None:
        """Keep the model for the clients, unless they already have it. Raises: MessageTooLarge."""
        self._broker.check_size(envelope)
        if self._broker.models.offer(envelope):
            self.model = envelope.model()

    def assign(self, envelopes: Sequence[Envelope], expires_s: float) -> None:
        """Keep the turns for the clients."""
        self.turns.extend([envelope.message() for envelope in envelopes])

    def receive(self, timeout_s: float) -> Delivery | None:
        """Returns the next message, or None. Returns at once."""
        return self.answers.popleft() if self.answers else None

    def ack(self, deliveries: Iterable[Delivery]) -> None:
        """Does nothing, because no queue keeps the messages."""

    def reject(self, delivery: Delivery, reason: str) -> None:
        """Does nothing. The ledger has the reason."""
