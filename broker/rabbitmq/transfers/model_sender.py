"""Publishes the leader's models, and finds the newest published model.

The store receives a large model in parts, and all mailboxes receive its notice
(``fluffle.broker.parts``).
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

from fluffle.broker.memory_queues import NewestModelQueue
from fluffle.broker.parts import EXACT, Parts, is_large, notice_of
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.rabbitmq.leader.context import LeaderContext
from fluffle.broker.rabbitmq.transfers.model_differences import DifferenceChain
from fluffle.broker.rabbitmq.transfers.parts_stream import PartsStream
from fluffle.broker.rabbitmq.transfers.slow_downloads import SlowDownloads
from fluffle.broker.topology import STORE
from fluffle.broker.transport import WEIGHTS, Envelope
from fluffle.schemas import GlobalModel, tensors_sha256
from fluffle.schemas.weights.rounded_model import is_rounded, pack_model

#: A stream's last chunk may have several models, which arrive within this many seconds.
_CHUNK_GAP_S = 0.25
#: Fewer parts take too little disk space to be worth a new stream.
_MANY_PARTS = 256

#: The headers with which a notice names the parts of its model.
_Places = dict[str, int | str]


class ModelSender:
    """Publishes global models, one at a time, and finds the newest published model."""

    def __init__(
        self, lead: LeaderContext, publisher: Publisher, has_slow_link: Callable[[], bool]
    ) -> None:
        """publisher: sends models that fit into one message, and the notices of larger ones."""
        self._lead = lead
        self._publisher = publisher
        self._has_slow_link = has_slow_link
        self._parts = PartsStream(lead, lead.topology.model_parts)
        self.slow_downloads = SlowDownloads(self._parts)
        self._chain = DifferenceChain(self._parts, self._put)
        #: The name of the model whose parts are sent early, and the future place of these parts.
        self._ahead: tuple[str, Future[_Places | None]] | None = None
        self._beside = ThreadPoolExecutor(1, "model parts")
        #: Whether this leader's last model was not the last version of its run.
        self._is_in_run = False

    def close(self) -> None:
        """Stop sending models."""
        self._beside.shutdown(wait=False)

    def latest(self, timeout_s: float = 2.0) -> Envelope | None:
        """Returns the newest published model; None if there is none."""
        newest = NewestModelQueue()
        last_order = None

        def arrived() -> bool:
            self._lead.check()
            return newest.order != last_order

        reader = self._lead.reader(self._lead.topology.latest_model, newest.offer)
        patience = timeout_s
        with self._lead.following(reader):
            # Wait for a model that has begun to arrive, because a large one takes time.
            while self._lead.changed.wait_for(arrived, patience) or reader.receiving:
                last_order = newest.order
                patience = timeout_s if last_order is None else _CHUNK_GAP_S
        return newest.envelope

    def send_ahead(self, envelope: Envelope) -> None:
        """Begin to send a model's parts, if it is large."""
        if self._clears_before(envelope):
            return  # the models in the stream are needed until the ledger has this version
        if is_large(envelope) or self._publisher.needs_parts(envelope.size):
            self._ahead = (
                envelope.message_id,
                self._beside.submit(self._put_if_large, envelope, True),
            )

    def publish(self, envelope: Envelope) -> None:
        """Send a model to every mailbox and to the stream for workers that start later. Waits until
        the broker has confirmed the stream's copy.

        If the node of a mailbox is dead, the mailbox may never confirm the model. The worker of a
        dead mailbox already has a new mailbox, and has read the model from the stream.
        """
        model = envelope.content
        if isinstance(model, GlobalModel) and model.plan.secure is not None:
            # The helper's answer is as large, and has no parts.
            self._publisher.check_size(self._lead.topology.assign, envelope.size)
        weights = _weights_header(envelope)  # while another thread may still send the parts
        places = self._sent_ahead(envelope.message_id)
        if places is None:
            if self._clears_before(envelope) and self._parts.clear():
                self.slow_downloads = SlowDownloads(self._parts)
            places = self._put_if_large(envelope)
        self._is_in_run = not _is_final(envelope)
        if places is None:
            if self._publisher.whole(envelope.size, partial(self._publish, envelope)):
                return
            places = self._put(envelope).headers()
        self._publish(notice_of(envelope, places | weights | self.slow_downloads.headers()))

    def _clears_before(self, envelope: Envelope) -> bool:
        """Returns whether to delete all earlier models, which the last version makes useless.

        A limit on their age would also delete a model that an absent site still needs.
        """
        return self._is_in_run and _is_final(envelope) and self._parts.length > _MANY_PARTS

    def _put_if_large(self, envelope: Envelope, ahead: bool = False) -> _Places | None:
        """Send a large or rounded model's parts. None: try to send it whole."""
        model = envelope.content
        if isinstance(model, GlobalModel) and is_rounded(model) and self._parts.exists():
            if model.plan.bits == "auto":
                places = self._chain.extend(model)
            else:
                places = self._put(Envelope.of(pack_model(model)), ahead).headers()
            if model.plan.evaluation.every_updates:
                exact = self._put(envelope).headers()
                places |= {EXACT + key: value for key, value in exact.items()}
            return places
        if self._publisher.needs_parts(envelope.size) or (
            is_large(envelope) and self._parts.exists()
        ):
            if (
                isinstance(model, GlobalModel)
                and not model.plan.bits
                and self._offers_difference(envelope)
            ):
                return self._chain.extend(model)
            return self._put(envelope, ahead).headers()
        return None

    def _offers_difference(self, model: Envelope) -> bool:
        """The stream must still have room for two whole models."""
        return self._has_slow_link() and 4 * model.size < self._parts.keeps

    def _put(self, model: Envelope, ahead: bool = False, compresses: bool = False) -> Parts:
        self.slow_downloads.rescue(model.size)
        parts = self._parts.put(model, ahead, compresses)
        self.slow_downloads.add(parts)
        return parts

    def _sent_ahead(self, name: str) -> _Places | None:
        """Returns the place of this model's parts if they were sent early, once all are sent."""
        ahead = self._ahead
        self._ahead = None
        if ahead is None:
            return None
        parts = ahead[1].result()  # wait even if these are another model's parts
        return parts if ahead[0] == name else None

    def _publish(self, envelope: Envelope) -> None:
        names = self._lead.topology
        everybody = (names.global_model, "")
        store = (names.assign, STORE)
        self._publisher.publish(everybody, [envelope], instead=store)


def _is_final(envelope: Envelope) -> bool:
    return isinstance(envelope.content, GlobalModel) and envelope.content.final


def _weights_header(envelope: Envelope) -> dict[str, int | str]:
    """Returns the header by which a worker knows weights that it has already downloaded."""
    model = envelope.content
    if not isinstance(model, GlobalModel) or not (is_rounded(model) or is_large(envelope)):
        return {}
    sha256 = envelope.weights_sha256 or tensors_sha256(model.tensors)
    # The last version may have the same weights as a rounded model, but is exact.
    return {WEIGHTS: f"{sha256} in {model.plan.bits} bits" if is_rounded(model) else sha256}
