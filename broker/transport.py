"""The interfaces for the transport of messages. The modules ``embedded`` and ``rabbitmq``
implement them.

A ``Broker`` connects the members of a federation. Each member gets a *port* from the ``Broker``:
the member's access to the broker. A port is thread-safe, keeps its connection alive, and hides
reconnects. After a reconnect, the topology exists again, and unconfirmed messages have been
published again. Unacked deliveries come again with a new receipt, and acking an old receipt does
nothing. The order of messages is not guaranteed.

The transport moves bytes. The transport reads only the headers of an envelope, and only to find the
newest model (``fluffle.schemas.messages.model_order``).
"""

import dataclasses
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Protocol

from fluffle.schemas import (
    DecodeError,
    Event,
    GlobalModel,
    Message,
    RunStamp,
    decode,
    encode,
    encoded_size,
)
from fluffle.schemas.codec import MAX_BODY_BYTES, Buffer, iter_encode, unpack
from fluffle.schemas.messages import ModelNotice, model_order
from fluffle.schemas.study.letters import Letter
from fluffle.schemas.wire.protocol import REFUSES_PROTOCOL, Mismatch
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.schemas.wire.transfer_progress import TransferProgress

#: The header of a notice with the size of its whole message (``fluffle.broker.parts``).
PARTS_SIZE = "parts_size"
#: The header of a model's notice with the hash of its tensors.
WEIGHTS = "weights_sha256"
#: A worker repeats its request for a state after this many seconds, because events may be lost.
ASK_AGAIN_S = 5.0


@dataclass(frozen=True)
class Envelope:
    """A message with readable properties for RabbitMQ's UI.

    An envelope contains either the encoded message, or the message itself, because messages within
    a process need no encoding.
    """

    content: Buffer | Message
    type: str = ""
    message_id: str = ""
    headers: Mapping[str, int | str] = field(default_factory=dict)
    #: Set on arrival: the user that the broker has verified (None on the embedded broker).
    user_id: str | None = None
    #: Set on arrival: the SHA-256 of a body that was too long to keep (``body`` is then empty).
    too_large: str = ""
    #: Set on arrival: whether some parts of the message are missing (``body`` is then empty).
    incomplete: bool = False
    #: For a model: even small weights go only to those who fetch them.
    on_request: bool = False
    #: For a model: the hash of its tensors, if the sender has already computed it.
    weights_sha256: str = ""
    #: Set on arrival, if the sender has another protocol.
    mismatch: Mismatch | None = None
    #: Set on arrival: the key with which the sender wants to hear of a rejection.
    reply_to: str = ""

    @cached_property
    def size(self) -> int:
        """The length of the body in bytes."""
        content = self.content
        return encoded_size(content) if isinstance(content, Message) else len(content)

    @property
    def bulk(self) -> int:
        """The ``size`` of a message with tensors; 0 for others, which are too short to matter."""
        content = self.content
        return 0 if isinstance(content, Message) and content.payload is None else self.size

    @classmethod
    def of(cls, message: Message, more: Mapping[str, int | str] | None = None) -> Envelope:
        """Returns an envelope with this message. ``more``: headers to add.

        The message's tensors become read-only.
        """
        for array in (message.payload or {}).values():
            array.flags.writeable = False
        headers = message.headers()
        return cls(
            message, message.type, message.message_id, {**headers, **more} if more else headers
        )

    @classmethod
    def of_letter(cls, letter: Letter) -> Envelope:
        """Returns an envelope with this letter. Raises: UserError if the letter is too large."""
        return cls(letter.body(), letter.kind, headers=letter.headers())

    def with_message(self, message: Message) -> Envelope:
        """Returns this envelope with another content, whose tensors become read-only."""
        return dataclasses.replace(self, content=Envelope.of(message).content, weights_sha256="")

    @property
    def body(self) -> Buffer:
        """The encoded message. A ``Message`` is encoded again at each access."""
        return encode(self.content) if isinstance(self.content, Message) else self.content

    def body_with_client(self) -> Buffer:
        """Returns the body of an update, so that it can be decoded without ``user_id``."""
        if self.user_id is None or all(map(unpack(self.body)[0].get, ("client", "worker"))):
            return self.body
        return encode(self.message())

    def pieces(self) -> Iterator[Buffer]:
        """Yields the encoded message in pieces, so that a long message is not in memory twice."""
        return (
            iter_encode(self.content)
            if isinstance(self.content, Message)
            else iter((self.content,))
        )

    def sha256(self) -> str:
        """Returns the hash of the body, also if the body was too long to keep."""
        digest = hashlib.sha256()
        for piece in self.pieces():
            digest.update(piece)
        return self.too_large or digest.hexdigest()

    def message(self) -> Message:
        """Returns the message. Decoded tensors are read-only views. Raises: DecodeError."""
        return self.content if isinstance(self.content, Message) else self._decoded

    @cached_property
    def _decoded(self) -> Message:
        return decode(self.body, self.user_id).with_headers(self.headers)

    def model(self) -> GlobalModel | None:
        """Returns the global model or its notice; None if the body does not match the headers."""
        try:
            model = self.message()
            announced_order = model_order(self.headers)
        except DecodeError, KeyError, TypeError:
            return None
        if not isinstance(model, GlobalModel) or announced_order != model_order(model.headers()):
            return None
        if not isinstance(size := self.headers.get(PARTS_SIZE), int):
            return model
        return ModelNotice(**dict(model), sha256=str(self.headers.get(WEIGHTS, "")), size=size)


def refusal_of(envelope: Envelope, worker: str) -> Envelope | None:
    """Returns the event that tells the sender of a model or turn that it has another protocol.
    Returns None if it has the same, or if the headers name no run.
    """
    if envelope.mismatch is None or (run := RunStamp.of(envelope.headers)) is None:
        return None
    why = envelope.mismatch.line("it", "the aggregator")
    event = Event(run=run, kind="unable", worker=worker, reason=why)
    return Envelope.of(event, {REFUSES_PROTOCOL: 1, **RefusalCode.NOT_READY.headers()})


@dataclass(frozen=True, slots=True, eq=False)
class Delivery:
    """A received message that is not acked yet."""

    envelope: Envelope
    #: How many times the message was delivered before (0 for the first delivery).
    delivery_count: int
    #: What the port needs to ack the message. The receipt is invalid after a reconnect.
    receipt: object
    #: Whether this is an event: it is already acked, and no decision depends on it.
    is_event: bool = False


class AggregatorPort(Protocol):
    """An aggregator's access. Until ``lead`` returns True, only ``lead`` and ``close`` work."""

    def lead(self, timeout_s: float) -> bool:
        """For up to ``timeout_s`` seconds, try to become the leader. Returns True if this
        aggregator leads.

        Returns False if another aggregator leads, or if the broker has not answered in time, for
        example on a slow network. ``outranked`` is True if another aggregator leads. The first
        successful call declares the whole topology. Raises: TopologyMismatch, AccessRefused,
        LeadershipLost, Closed.
        """

    @property
    def outranked(self) -> bool:
        """Whether another aggregator was the leader when ``lead`` was last called."""

    def latest_model(self, timeout_s: float = 2.0) -> Envelope | None:
        """Returns the newest published model of any run; None if there is none."""

    def send_ahead(self, envelope: Envelope) -> None:
        """If the model that will be published next is large, begin to send its parts.

        Workers use the model only after ``publish_model``. Returns at once.
        """

    def publish_model(self, envelope: Envelope) -> None:
        """Send a model to every mailbox, and to the stream for workers that start later. Waits
        until the broker has confirmed the model.

        Raises: MessageTooLarge, LeadershipLost, Closed.
        """

    def assign(self, envelopes: Sequence[Envelope], expires_s: float) -> None:
        """Add turns to the work queue. If no worker takes a turn within ``expires_s`` seconds, the
        turn is dropped.

        This method may return before the turns are sent. If turns are lost, the next leader issues
        these turns again.
        """

    @property
    def user(self) -> str | None:
        """The user name on the broker; None if the broker does not verify users."""

    def is_site(self, user: str) -> bool:
        """Returns whether the broker shows that this user was invited as a site. Waits for the
        broker's answer. Raises: LeadershipLost, Closed.
        """

    def purge_assignments(self) -> int:
        """Remove the turns that no worker holds; returns their number."""

    def can_send_states(self) -> bool:
        """Prepare for requests for clients' states, and for updates of any size that bring one.
        Returns False, and logs why, if the broker does not allow answers. Waits for the broker.
        """

    def send_state(self, request: Envelope, answer: Callable[[], Envelope]) -> None:
        """Answer an event from ``WorkerPort.fetch_state``. If the request is a repetition that
        needs no answer, ``answer`` is not called. Raises: LeadershipLost, Closed.
        """

    def consume(
        self, prefetch: int, largest: int = MAX_BODY_BYTES, ahead: int | None = None
    ) -> None:
        """Begin to receive updates and events, or change the limits. ``prefetch`` limits how many
        updates the caller can hold before it acks the first ones.

        Updates that were received before this call can still be acked. Bodies of more than
        ``largest`` bytes are not kept: see ``Envelope.too_large``. ``ahead`` limits how many
        updates wait in this process's memory (None: as many as the prefetch).
        """

    def receive(self, timeout_s: float) -> Delivery | None:
        """Returns the next update or event (``is_event``); None after ``timeout_s``.

        Events are already acked. Raises: LeadershipLost, Closed.
        """

    def ack(self, deliveries: Iterable[Delivery]) -> None:
        """Ack stored updates. An update that arrived before a reconnect cannot be acked any more,
        and the broker delivers it again.
        """

    def reject(self, delivery: Delivery, reason: str) -> None:
        """Send a copy of a message to the queue ``updates.rejected``, with the reason in a
        header; then ack the message.

        If the message was too large to be kept, the broker itself moves it to ``updates.rejected``,
        without the header.
        """

    def reply(self, key: str, envelope: Envelope) -> None:
        """Answer a message whose ``reply_to`` is this key. The answer may be lost."""

    def show(self, snapshot: bytes) -> None:
        """Publish the run's state for programs that show it. Returns at once; the message may be
        lost.
        """

    def depths(self) -> Mapping[str, tuple[int, int | None]]:
        """Returns two numbers for each queue: its waiting messages and its consumers (None:
        unknown).

        The numbers may be a few seconds old. Returns at once.
        """

    def waits(self) -> str:
        """Returns why the broker cannot be used at the moment; empty if it can. For any thread."""

    def hears(self) -> bool:
        """Returns whether messages have come through in the last seconds. ``waits`` notices a
        silent network only after two heartbeats.
        """

    def declarations(self) -> int:
        """Returns a number that grows whenever the broker may have lost its messages."""

    def ask_helper(self, envelope: Envelope, expires_s: float | None = None) -> None:
        """Send a request to the helper of secure aggregation; returns when the broker has
        confirmed it. The helper gives the same answer to a repeated request.

        expires_s: the request expires after this time.
        Raises: LeadershipLost, Closed.
        """

    def receive_masks(self, timeout_s: float) -> Envelope | None:
        """Returns the helper's next answer, whichever request it answers. Returns None after
        ``timeout_s``.

        Raises: LeadershipLost, Closed.
        """

    def close(self) -> None:
        """Return unacked messages to their queues, and release the lead. May be called twice."""


class Log(Protocol):
    """A sequence of messages on the broker. All readers receive the messages in the same order."""

    def read(self, timeout_s: float) -> tuple[int, Envelope] | None:
        """Returns the next message and its place in the log; None after ``timeout_s``. Raises:
        Closed.

        After a reconnect, a message may be returned a second time. If the log was deleted, the next
        message comes from a new log, which begins with place 0.
        """

    def append(self, messages: Iterable[Envelope]) -> None:
        """Append messages; returns when the broker has confirmed them. Only the leader may append.

        After a reconnect, a message may be in the log twice, with others between the copies.
        Raises: LeadershipLost, Closed.
        """


class WorkerPort(Protocol):
    """A worker's or an evaluator's access to a broker."""

    @property
    def user(self) -> str | None:
        """The user name on the broker; None if the broker does not verify users."""

    @property
    def bytes_down(self) -> int:
        """How many bytes of models this port has received."""

    def want_exact_models(self) -> None:
        """For an evaluator, before its first download: ignore ``transfer.bits``."""

    def progress(self) -> TransferProgress | None:
        """Returns how far the present upload or download is; None if there is none, or if a
        download stalls.
        """

    def newest_model(self) -> Envelope | None:
        """Returns the newest model that this port knows, from its mailbox or from the stream for
        workers that start later. Of a large model, this is only the notice.
        """

    def wait_notice(
        self, newer_than: tuple[int, int, int, int] | None, timeout_s: float
    ) -> Envelope | None:
        """Returns ``newest_model`` when it is above ``newer_than``; None after ``timeout_s``."""

    def wait_model(
        self, newer_than: tuple[int, int, int, int] | None, timeout_s: float
    ) -> Envelope | None:
        """Returns a model above ``newer_than`` with its weights. If none is here, the port
        downloads the newest one. Returns None after ``timeout_s``, but the download goes on.
        """

    def drop_download(self) -> None:
        """Free the downloaded weights. ``wait_model`` would download them again."""

    def forget_model(self, envelope: Envelope) -> None:
        """Forget the newest model, because its message was not valid. Otherwise, valid models that
        arrive later could seem to be older, and the port would ignore them.

        The newest valid model will arrive later, because the leader publishes its newest model
        again from time to time.
        """

    def receive_assignment(self, timeout_s: float) -> Delivery | None:
        """Returns the next turn. ``slots`` limits the number of turns that are neither acked nor
        released. The port itself refuses the turns of another protocol. Raises: Closed.
        """

    def pause_turns(self, is_paused: bool) -> None:
        """While the port is paused, the broker sends it no turns. Earlier ones can be acked."""

    def release(self, delivery: Delivery) -> None:
        """Let this turn's slot take another, although the turn is not acked yet."""

    def ack(self, delivery: Delivery) -> None:
        """Ack a turn, because its answer is confirmed, or because the turn is no longer needed."""

    def submit(self, envelope: Envelope) -> None:
        """Send a message that must not be lost; returns when the broker has confirmed it.

        Waits, with a log message, while the broker is not reachable or its queue is full. Raises:
        MessageTooLarge, Closed, Recalled.
        """

    def fetch_state(self, request: Envelope, is_wanted: Callable[[], bool]) -> Envelope | None:
        """Send a ``StateRequest`` until the leader answers, and return the answer. Returns None
        when ``is_wanted`` returns False.

        Raises: AccessRefused if this user may not receive states; Closed.
        """

    def submit_only_if(self, is_allowed: Callable[[], bool]) -> None:
        """From now on, ``submit`` asks this function before each attempt to send a message or a
        part. If it returns False, ``submit`` raises Recalled. Any thread may call the function.
        """

    def emit(self, envelope: Envelope) -> None:
        """Send an event. Returns at once; the event may be lost."""

    def close(self) -> None:
        """Return unacked turns to their queue, and delete the mailbox. May be called twice."""


class Letterbox(Protocol):
    """A site's access to letters (``schemas.study.letters``). Only ``fetch`` waits."""

    def fetch(
        self,
        parts: Mapping[str, int | str],
        is_wanted: Callable[[], bool],
        on_progress: Callable[[], None],
    ) -> Envelope | None:
        """Returns the message whose parts a request names; None if they do not arrive."""

    def report(self, envelope: Envelope) -> None:
        """Send a letter that may be lost. Any thread may call this function."""

    def receive(self) -> Envelope | None:
        """Returns the organiser's next letter; None if none waits. After a reconnect, all letters
        that the broker still has come again.
        """

    def send(self, envelope: Envelope, is_allowed: Callable[[], bool]) -> None:
        """Send a letter to the organiser. It is repeated until the broker has confirmed it, or
        until ``is_allowed`` returns False. Any thread may call this function.
        """


class HelperPort(Protocol):
    """A helper's access to a broker, for secure aggregation."""

    def receive(self, timeout_s: float) -> Delivery | None:
        """Returns the next request; None after ``timeout_s``. Raises: Closed."""

    def answer(self, envelope: Envelope) -> None:
        """Send an answer; returns when the broker has confirmed it.

        Raises: MessageTooLarge, Closed.
        """

    def ack(self, delivery: Delivery) -> None:
        """Confirm an answered request."""

    def close(self) -> None:
        """Return all unacked requests to their queue. May be called twice."""


class Broker(Protocol):
    """Connects the aggregator, the workers and the helper of a federation."""

    def aggregator(self, folder: Path | None = None) -> AggregatorPort:
        """Returns an aggregator's access to the broker. ``folder``: where to store messages that
        arrive in parts. Default: the system's temporary folder.
        """

    def worker(self, worker_id: str, slots: int) -> WorkerPort:
        """Returns a worker's access. Evaluators and sites take no turns, so they use 0 slots."""

    def helper(self) -> HelperPort:
        """Returns the port through which the helper of secure aggregation uses the broker."""
