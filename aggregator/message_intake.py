"""Takes the leader's messages from the broker: decodes them, remembers which ones are not acked
yet, and limits their number and their size.

An aggregated update needs no memory, although it stays unacked until the ledger has recorded it. So
the limit for memory applies only to updates that are not aggregated yet. Whenever the limit for
unacked updates is reached, the whole open buffer is saved. So this limit stays high for large
models, too.
"""

import logging
from dataclasses import replace
from typing import NamedTuple

from fluffle.aggregator.sender_permissions import SenderPermissions
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.base.memory import lack_of_memory, memory
from fluffle.base.sizes import MIB, human_bytes
from fluffle.broker import AggregatorPort, Delivery, Envelope
from fluffle.schemas import ClientUpdate, DecodeError
from fluffle.schemas.codec import MAX_BODY_BYTES
from fluffle.schemas.messages import FromWorker
from fluffle.schemas.weights.client_states import STATE_TENSOR
from fluffle.schemas.weights.extras import HEAD_BYTES, MAX_MODELS
from fluffle.schemas.wire.field_types import is_site

_log = logging.getLogger(__name__)

#: The largest number of unacked updates, and the most bytes that updates may need in memory.
MAX_PREFETCH = 64
MAX_PREFETCH_BYTES = 256 * MIB
#: If fewer than ``FEW`` updates fit into memory, an update may stay unacked ``LONGER`` times as
#: long as usual, but at most ``LONGEST_S`` seconds. The broker's ack timeout is 30 minutes.
FEW = 16
LONGER = 10
LONGEST_S = 600.0
#: Until the run has a model, a message may need at most this share of the memory (a quarter). A
#: message is copied when it arrives, and again when it is published or rejected.
FIRST_PART = 4
#: If a message was delivered this number of times, it may be the reason why the aggregator crashes.
#: From this number on, the aggregator takes one message at a time.
SUSPICIOUS = 3
#: The memory besides the model, in models: the float64 sum, an update, and the next version.
_MORE_COPIES = 4
#: No limit in practice.
_ALL = 2**31


class _Limits(NamedTuple):
    """How many updates may be unacked, and how many may be in memory."""

    unacked: int
    in_memory: int


#: The ledger stores each update before the broker delivers the next one.
_ONE_BY_ONE = _Limits(1, 1)


class UnusableMessage(Exception):
    """A message that the aggregator cannot use. ``reason`` is one of ``REASONS``."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.detail = detail


class Intake:
    """A leader's messages, from their delivery to their ack. Until the size of the model is known,
    the broker delivers only one message at a time.
    """

    SAVED = saved_fields("unacked")

    def __init__(self, port: AggregatorPort, senders: SenderPermissions, resumes: bool) -> None:
        """resumes: whether the run resumes from its ledger. A virtual run resumes from a
        checkpoint, and never saves its open buffer in the ledger.
        """
        self._port = port
        self._senders = senders
        self._resumes = resumes
        #: The updates that are aggregated but not stored yet, each with its size in bytes.
        self.unacked: dict[str, int] = {}
        #: Their messages. If the broker delivers an update again, both deliveries are here.
        self._deliveries: list[Delivery] = []
        self._asked: _Limits | None = None
        self._normal = _ONE_BY_ONE
        total, _ = memory()
        #: The longest message to accept, in bytes.
        self._largest = min(MAX_BODY_BYTES, total // FIRST_PART)
        self._knows_model = False

    def message_of(self, envelope: Envelope, takes_states: bool = False) -> FromWorker:
        """Decode a message, and check its sender. Raises: Unusable.

        takes_states: whether an update may also have a client's state, of any size.
        """
        if envelope.incomplete:
            raise UnusableMessage("incomplete")
        size = envelope.size - (_state_bytes(envelope) if takes_states else 0)
        if envelope.too_large or size > self._largest:
            raise UnusableMessage(
                "too_large", "" if self._knows_model else _first_limit(self._largest)
            )
        try:
            message = envelope.message()
        except DecodeError as error:
            raise UnusableMessage("undecodable", str(error)) from error
        if not isinstance(message, FromWorker) or envelope.type not in ("", message.type):
            raise UnusableMessage("wrong_type")
        if reason := self._senders.reason_against(message, envelope.user_id):
            raise UnusableMessage(reason)
        return message

    def hold(self, update_id: str, delivery: Delivery) -> None:
        """Remember this message of an update, until ``ack`` is called."""
        self.unacked.setdefault(update_id, delivery.envelope.size)
        # Drop the body, so that memory does not grow with the buffer.
        bare = Envelope(b"", message_id=update_id)
        self._deliveries.append(Delivery(bare, delivery.delivery_count, delivery.receipt))

    def ack(self) -> None:
        """Ack all remembered messages, because the ledger has stored their updates."""
        deliveries = self._deliveries
        self.unacked = {}
        self._deliveries = []
        self._port.ack(deliveries)

    def fit(self, model: Envelope) -> None:
        """Set the limits for updates of this model."""
        if not self._knows_model:
            self._knows_model = True
            if lack := lack_of_memory(model.size, _MORE_COPIES, "AGGREGATOR_MEMORY"):
                _log.warning("%s", lack)
        self._largest = MAX_MODELS * model.size + HEAD_BYTES
        self._normal = _limits_for(self._largest, self._resumes)
        if self._asked is not None:
            self._consume(self._asked)

    def patience(self, hold_s: float) -> float:
        """Returns how many seconds an update may stay unacked: ``hold_s``, or more if only a few
        updates fit into memory.
        """
        if not self._resumes:
            return float("inf")
        return (
            max(hold_s, min(LONGER * hold_s, LONGEST_S)) if self._normal.in_memory < FEW else hold_s
        )

    def begin(self) -> int:
        """Start to receive messages. Returns how many updates may wait for the ledger."""
        return self._ask(_ONE_BY_ONE)

    def after(self, delivery: Delivery) -> int:
        """Adapt the limits to this message. Returns how many updates may wait for the ledger."""
        return self._ask(_ONE_BY_ONE if delivery.delivery_count >= SUSPICIOUS else self._normal)

    def _ask(self, limits: _Limits) -> int:
        if limits != self._asked:
            self._consume(limits)
        return max(1, limits.unacked // 2)

    def _consume(self, limits: _Limits) -> None:
        self._asked = limits
        self._port.consume(limits.unacked, self._largest, limits.in_memory)


def with_own_id(delivery: Delivery, message: FromWorker) -> Delivery:
    """Returns the delivery under its message's id. Other programs may set none, or any."""
    if delivery.envelope.message_id == message.message_id:
        return delivery
    return replace(delivery, envelope=replace(delivery.envelope, message_id=message.message_id))


def _state_bytes(envelope: Envelope) -> int:
    """Returns the size of the state in a pooled client's update; otherwise 0."""
    try:
        message = envelope.message()
    except DecodeError:
        return 0
    if not isinstance(message, ClientUpdate) or is_site(message.client):
        return 0
    return message.tensors[STATE_TENSOR].nbytes if STATE_TENSOR in message.tensors else 0


def _limits_for(update_bytes: int, resumes: bool) -> _Limits:
    in_memory = max(2, min(MAX_PREFETCH, MAX_PREFETCH_BYTES // update_bytes))
    if not resumes:
        return _Limits(_ALL, in_memory)
    if in_memory <= FEW:
        return _Limits(MAX_PREFETCH, in_memory - 1)  # one more is being aggregated
    return _Limits(in_memory, in_memory)


def _first_limit(largest: int) -> str:
    return (
        f"until the first model has arrived, a message may have at most {human_bytes(largest)}, a "
        "quarter of this aggregator's memory. If the model is larger, run the aggregator with more "
        "memory (with compose: AGGREGATOR_MEMORY in .env)"
    )
