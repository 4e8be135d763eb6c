"""Transport of messages: one protocol, in memory or over RabbitMQ. Contains no machine learning."""

from fluffle.broker.errors import (
    AccessRefused,
    BrokerUnreachable,
    Closed,
    LeadershipLost,
    MessageTooLarge,
    Recalled,
    TopologyMismatch,
)
from fluffle.broker.transport import (
    AggregatorPort,
    Broker,
    Delivery,
    Envelope,
    Letterbox,
    Log,
    WorkerPort,
)

__all__ = [
    "AccessRefused",
    "AggregatorPort",
    "Broker",
    "BrokerUnreachable",
    "Closed",
    "Delivery",
    "Envelope",
    "LeadershipLost",
    "Letterbox",
    "Log",
    "MessageTooLarge",
    "Recalled",
    "TopologyMismatch",
    "WorkerPort",
]
