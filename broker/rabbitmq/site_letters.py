"""``Letterbox`` over RabbitMQ: a site reads one stream of letters, and writes into another.

A site works without letters. So nothing here ends the site, even if the streams do not exist, or
if the site's user may not use them.
"""

from collections.abc import Callable, Mapping
from functools import partial

from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from fluffle.broker.parts import InMemory, Parts, ReceivedParts
from fluffle.broker.rabbitmq.amqp.connection import Backoff, Link
from fluffle.broker.rabbitmq.amqp.consumer import Consumer
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.rabbitmq.amqp.robust_channel import ACCESS_REFUSED, NOT_FOUND
from fluffle.broker.rabbitmq.transfers.parts_download import Download
from fluffle.broker.topology import Topology
from fluffle.broker.transport import Envelope
from fluffle.schemas.codec import MAX_BODY_BYTES
from fluffle.schemas.study.letters import MAX_LETTER_BYTES

#: The type of the empty message by which the organiser finds the end of a stream.
BOOKMARK = "bookmark"
#: The longest pauses in seconds before a site looks again for a stream that does not exist yet, or
#: that it may not read. The broker logs an error for each look.
_MISSING_S = 20.0
_FORBIDDEN_S = 600.0
#: How many letters may wait in memory.
_AHEAD = 32


class _Reader(Consumer):
    """Reads the organiser's letters. Each new channel begins with the oldest one, because the
    stream may have been made again.
    """

    def __init__(self, link: Link, stream: str) -> None:
        first = {"x-stream-offset": "first"}
        super().__init__(link, lambda _: stream, _AHEAD, largest=MAX_LETTER_BYTES, arguments=first)
        self.backoff = Backoff(most=_MISSING_S)
        self._was_forbidden = False

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """Handle a stream that is missing or forbidden."""
        if error.reply_code == ACCESS_REFUSED and not self._was_forbidden:
            self._was_forbidden = True
            self.backoff = Backoff(first=_MISSING_S, most=_FORBIDDEN_S)
            self.link.inform(
                "this site's user may not read the organiser's proposals and requests. To allow "
                "it, the organiser runs fluffle site invite again"
            )
        return error.reply_code in (ACCESS_REFUSED, NOT_FOUND)


class RabbitMQLetterbox:
    """A site's letters, on the site's two connections. ``Letterbox`` describes the methods."""

    def __init__(
        self,
        consuming: Link,
        publishing: Link,
        names: Topology,
        user: str | None,
        check: Callable[[], None],
    ) -> None:
        self._route = names.from_sites.route
        self._reader = _Reader(consuming, names.to_sites.name)
        # A channel of its own, so that a missing stream does not delay updates.
        find = partial(Channel.exchange_declare, exchange=names.submit, passive=True)
        self._publisher = Publisher(publishing, find, user, check)
        consuming.attach(self._reader.link_up)
        publishing.attach(self._publisher.link_up)
        self._parts_stream = names.request_parts.name
        self._download: Download | None = None
        consuming.attach(self._continue_download)

    def _continue_download(self) -> None:
        if download := self._download:
            download.link_up()

    def fetch(
        self,
        parts: Mapping[str, int | str],
        is_wanted: Callable[[], bool],
        on_progress: Callable[[], None],
    ) -> Envelope | None:
        place = Parts.of(parts)
        if place is None or place.size > MAX_BODY_BYTES:
            return None
        received = ReceivedParts(place, InMemory)
        missing = received.missing

        def goes_on() -> bool:
            nonlocal missing
            if missing != received.missing:
                missing = received.missing
                on_progress()
            return is_wanted()

        link = self._reader.link
        with link.changed:
            self._download = Download(link, self._parts_stream, received)
            body = self._download.body(goes_on)
            self._download = None
        return None if body is None else Envelope(body)

    def report(self, envelope: Envelope) -> None:
        self._publisher.emit(self._route, envelope)

    def receive(self) -> Envelope | None:
        with self._reader.link.changed:
            while (delivery := self._reader.take()) is not None:
                self._reader.ack(delivery)
                if delivery.envelope.type != BOOKMARK:
                    return delivery.envelope
        return None

    def send(self, envelope: Envelope, is_allowed: Callable[[], bool]) -> None:
        self._publisher.post(self._route, [envelope], None, is_allowed)
