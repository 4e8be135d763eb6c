"""Takes the leader's messages from the broker: decodes them, remembers which ones are not acked
yet, and limits their number and their size.

An aggregated update needs no memory, although it stays unacked until the ledger has recorded it. So
the limit for memory applies only to updates that are not aggregated yet. Whenever the limit for
unacked updates is reached, the whole open buffer is saved. So this limit stays high for large
models, too.
"""

from __future__ import annotations

import logging

from fluffle.aggregator.coordinator.admission import SENDER_CHECKS, first_reason
from fluffle.base.memory import lack_of_memory, memory
from fluffle.base.saved import saved
from fluffle.base.sizes import MIB, human_bytes
from fluffle.broker import AggregatorPort, Delivery, Envelope
from fluffle.schemas import DecodeError, Experiment
from fluffle.schemas.codec import MAX_BODY_BYTES
from fluffle.schemas.extras import HEAD_BYTES, MAX_MODELS
from fluffle.schemas.messages import FromWorker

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


class Unusable(Exception):
    """A message that the aggregator cannot use. ``reason`` is one of ``reasons.REASONS``."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.detail = detail


class Intake:
    """A leader's messages, from their delivery to their ack. Until the size of the model is known,
    the broker delivers only one message at a time.
    """

    SAVED = saved("unacked")

    def __init__(self, port: AggregatorPort, experiment: Experiment, resumes: bool) -> None:
        """resumes: whether the run resumes from its ledger. A virtual run resumes from a
        checkpoint, and never saves its open buffer in the ledger.
        """
        self._port = port
        self._experiment = experiment
        self._resumes = resumes
        #: The updates that are aggregated but not stored yet, each with its size in bytes.
        self.unacked: dict[str, int] = {}
        #: Their messages. If the broker delivers an update again, both deliveries are here.
        self._deliveries: list[Delivery] = []
        self._asked = (0, 0)
        self._normal = (1, 1)
        total, _ = memory()
        #: The longest message to accept, in bytes.
        self._largest = min(MAX_BODY_BYTES, total // FIRST_PART)
        #: The reason why a longer message is rejected. "" if the size of the model is the reason.
        self._why = (
            "until the first model has arrived, a message may have at most "
            f"{human_bytes(self._largest)}, a quarter of this aggregator's memory. If the model is "
            "larger, run the aggregator with more memory (with compose: AGGREGATOR_MEMORY in .env)"
        )

    def message_of(self, envelope: Envelope) -> FromWorker:
        """Decode a message, and check its sender. Raises: Unusable."""
        if envelope.incomplete:
            raise Unusable("incomplete")
        if envelope.too_large or envelope.size > self._largest:
            raise Unusable("too_large", self._why)
        try:
            message = envelope.message()
        except DecodeError as error:
            raise Unusable("undecodable", str(error)) from error
        if not isinstance(message, FromWorker) or message.type != envelope.type:
            raise Unusable("wrong_type")
        if self._experiment.identity == "broker":
            sites = self._experiment.residents
            if reason := first_reason(SENDER_CHECKS, message, envelope.user_id, sites):
                raise Unusable(reason)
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
        is_first = bool(self._why)
        if is_first and (lack := lack_of_memory(model.size, _MORE_COPIES, "AGGREGATOR_MEMORY")):
            _log.warning("%s", lack)
        self._why = ""
        self._largest = MAX_MODELS * model.size + HEAD_BYTES
        # Assume that all updates have the largest allowed size.
        fit = max(2, min(MAX_PREFETCH, MAX_PREFETCH_BYTES // self._largest))
        # Subtract one for the update that is being aggregated.
        self._normal = (MAX_PREFETCH, fit - 1) if fit <= FEW else (fit, fit)
        if not self._resumes:
            self._normal = (_ALL, fit)
        if self._asked[0]:
            self._consume()

    def patience(self, hold_s: float) -> float:
        """Returns how many seconds an update may stay unacked: ``hold_s``, or more if only a few
        updates fit into memory.
        """
        if not self._resumes:
            return float("inf")
        return max(hold_s, min(LONGER * hold_s, LONGEST_S)) if self._normal[1] < FEW else hold_s

    def begin(self) -> int:
        """Start to receive messages. Returns how many updates may wait for the ledger."""
        return self._ask((1, 1))

    def after(self, delivery: Delivery) -> int:
        """Adapt the limits to this message. Returns how many updates may wait for the ledger."""
        return self._ask((1, 1) if delivery.delivery_count >= SUSPICIOUS else self._normal)

    def _ask(self, wanted: tuple[int, int]) -> int:
        """Set two limits: how many updates may be unacked, and how many may be in memory. If both
        are 1, the ledger stores each update before the broker delivers the next update.
        """
        if wanted != self._asked:
            self._asked = wanted
            self._consume()
        return max(1, wanted[0] // 2)

    def _consume(self) -> None:
        prefetch, ahead = self._asked
        self._port.consume(prefetch, self._largest, ahead)
