"""The organiser's side of letters: sends them to all sites, and reads what the sites have sent.

Two streams keep the letters, so neither the sites nor an aggregator need to run at the same time.
A stream does not tell its reader where it ends. So a reader appends a bookmark, and reads up to it.
"""

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPError, ChannelClosedByBroker, NackError, UnroutableError

from fluffle.broker.admin.session import NoAnswer, Session, open_session
from fluffle.broker.errors import AccessRefused, BrokerUnreachable
from fluffle.broker.parts import NAME, Parts
from fluffle.broker.rabbitmq.amqp import message_properties
from fluffle.broker.rabbitmq.amqp.pika_internals import limit_blocking_body_size
from fluffle.broker.rabbitmq.site_letters import BOOKMARK
from fluffle.broker.topology import Queue, Topology
from fluffle.broker.transport import Envelope
from fluffle.schemas.study.letters import MAX_LETTER_BYTES, Letter

#: If a stream delivers nothing for this time in seconds before its bookmark, the broker hangs.
_SILENT_S = 60.0
#: At this interval, in seconds, a reader checks whether to stop waiting.
_LOOK_UP_S = 0.2
#: How many letters may wait in memory.
_AHEAD = 32


def send_to_sites(url: str, federation: str, *letters: Letter) -> None:
    """Send letters to all sites; returns when the broker has them."""
    envelopes = [*map(Envelope.of_letter, letters)]
    with _office(url, federation) as office:
        for envelope in envelopes:
            office.append(office.names.to_sites, envelope)


def store_for_sites(url: str, federation: str, message: Envelope) -> dict[str, int | str]:
    """Store a message of any size. Returns the place at which ``Letterbox.fetch`` finds it."""
    with _office(url, federation) as office:
        return office.store(message)


def follow_sites(url: str, federation: str, may_end: Callable[[], bool]) -> Iterator[Envelope]:
    """Yields all that the broker has of the sites, and then new messages until ``may_end``."""
    with _office(url, federation) as office:
        yield from office.read(office.names.from_sites, may_end)


def letters_to_sites[L: Letter](url: str, federation: str, *kinds: type[L]) -> list[L]:
    """Returns the sent letters of these kinds that the broker still has, the oldest first."""
    with _office(url, federation) as office:
        messages = office.read(office.names.to_sites, lambda: True)
        found = (kind.of(one) for one in messages for kind in kinds)
        return [letter for letter in found if letter is not None]


def letters_from_sites[L: Letter](
    url: str,
    federation: str,
    kind: type[L],
    *,
    wanted: Callable[[L], bool] = lambda letter: True,
    wait_s: float = 0.0,
    enough: Callable[[dict[str, L]], bool] = lambda found: False,
) -> dict[str, L]:
    """Returns the newest wanted letter of this kind from each sender, by the user name that the
    broker has verified.

    wait_s: wait this long for further letters, unless those that were found are ``enough``.
    """
    found: dict[str, L] = {}
    until = time.monotonic() + wait_s

    def may_end() -> bool:
        return enough(found) or time.monotonic() >= until

    for envelope in follow_sites(url, federation, may_end):
        letter = kind.of(envelope)
        if envelope.user_id and letter is not None and wanted(letter):
            found[envelope.user_id] = letter
    return found


class _Office:
    """One connection of the organiser. The methods raise pika's errors."""

    def __init__(self, session: Session, names: Topology) -> None:
        self.names = names
        self._session = session
        self._user = session.user or None
        # If only the broker's operators may declare, the streams can exist in spite of a refusal.
        self.refusal = session.ask(self._declare, seconds=_SILENT_S)
        self._channel = session.connection.channel()
        self._channel.confirm_delivery()

    def _declare(self, channel: BlockingChannel) -> None:
        names = self.names
        for exchange in (names.assign, names.submit):
            channel.exchange_declare(exchange, names.exchanges[exchange], durable=True)
        for stream in (names.from_sites, names.to_sites):
            channel.queue_declare(stream.name, durable=True, arguments=dict(stream.arguments))
        for exchange, queue, key in names.letter_bindings:
            channel.queue_bind(queue, exchange, key)

    def append(self, stream: Queue, envelope: Envelope) -> None:
        """Append a message to a stream, and wait for the broker's confirm."""
        sent_as = message_properties.properties(envelope, user=self._user)
        self._channel.basic_publish(
            self.names.assign, stream.key, bytes(envelope.body), sent_as, mandatory=True
        )

    def store(self, message: Envelope) -> dict[str, int | str]:
        """See ``store_for_sites``."""
        stream = self.names.request_parts

        def declare(channel: BlockingChannel) -> None:
            channel.queue_declare(stream.name, durable=True, arguments=dict(stream.arguments))
            channel.queue_bind(stream.name, stream.exchange, stream.key)

        self._session.ask(declare, seconds=_SILENT_S)
        parts = Parts.anew(message.size, MAX_LETTER_BYTES // 2)
        try:
            self.append(stream, parts.begin())
        except UnroutableError:
            raise AccessRefused(
                f"RabbitMQ lacks the stream {stream.name}, and this user may not declare it. Let "
                "the broker's operators import the output of `fluffle broker definitions` again"
            ) from None
        # Without an ack, this reader gets none of the parts that follow.
        self._channel.basic_qos(prefetch_count=1)
        for method, properties, _ in self._channel.consume(
            stream.name, arguments={"x-stream-offset": "last"}, inactivity_timeout=_SILENT_S
        ):
            if method is None:
                break
            if (properties.headers or {}).get(NAME) == parts.name:
                parts = replace(parts, offset=message_properties.stream_offset(properties) or 0)
                for part in parts.cut(message):
                    self.append(stream, part)
                return parts.headers()
            self._channel.basic_ack(method.delivery_tag)
        raise BrokerUnreachable(f"RabbitMQ does not deliver the stream {stream.name}. Try again.")

    def read(self, stream: Queue, may_end: Callable[[], bool]) -> Iterator[Envelope]:
        """Yields all messages that the stream has now, and then new ones until ``may_end``."""
        bookmark = secrets.token_hex(8)
        self.append(stream, Envelope(b"", BOOKMARK, bookmark))
        channel = self._channel
        limit_blocking_body_size(channel, MAX_LETTER_BYTES)
        channel.basic_qos(prefetch_count=_AHEAD)
        has_read_all = False
        heard_at = time.monotonic()
        for method, properties, body in channel.consume(
            stream.name, arguments={"x-stream-offset": "first"}, inactivity_timeout=_LOOK_UP_S
        ):
            if method is not None:
                channel.basic_ack(method.delivery_tag)
                heard_at = time.monotonic()
                has_read_all = has_read_all or properties.message_id == bookmark
                yield message_properties.envelope(properties, body)
            if has_read_all and may_end():
                return
            if not has_read_all and time.monotonic() - heard_at > _SILENT_S:
                break
        raise BrokerUnreachable(f"RabbitMQ does not deliver the stream {stream.name}. Try again.")


@contextmanager
def _office(url: str, federation: str) -> Iterator[_Office]:
    names = Topology(federation)
    with open_session(url, names, "letters", _SILENT_S) as session:
        office = _Office(session, names)
        try:
            yield office
        except NackError:
            raise BrokerUnreachable("RabbitMQ has not stored the message. Try again.") from None
        except (ChannelClosedByBroker, UnroutableError) as error:
            why = office.refusal or getattr(error, "reply_text", "a stream is missing")
            raise AccessRefused(
                f"RabbitMQ refused the streams between the organiser and the sites: {why}. Connect "
                "as the aggregator's user. If an earlier release created this user, run `fluffle "
                "broker users` again, with the same options"
            ) from None
        finally:
            # pika rejects messages that still arrive. For a stream, the broker then disconnects.
            with suppress(AMQPError, NoAnswer):
                session.close()
