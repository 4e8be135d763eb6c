"""Asks a broker questions over a short connection, and reports refusals and timeouts."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.adapters.utils.connection_workflow import AMQPConnectorException
from pika.exceptions import (
    AMQPError,
    ChannelClosedByBroker,
    ConnectionBlockedTimeout,
    ConnectionClosedByBroker,
)

from fluffle.broker.errors import BrokerUnreachable, PublishersBlocked
from fluffle.broker.rabbitmq.amqp.base_port import ConnectionSettings
from fluffle.broker.rabbitmq.amqp.connection import describe_hosts
from fluffle.broker.rabbitmq.amqp.error_messages import describe, refusal_of, root_cause
from fluffle.broker.rabbitmq.amqp.pika_internals import TolerantBlockingConnection, abort, loop_of
from fluffle.broker.topology import Topology

#: How long to wait for an answer, in seconds: longer than any answer takes, but not too long for a
#: person who waits.
ANSWER_S = 4.0


def count(queue: str, found: list[int]) -> Callable[[BlockingChannel], None]:
    """Returns an action that adds the queue's number of messages to ``found``."""

    def ask(channel: BlockingChannel) -> None:
        found.append(channel.queue_declare(queue, passive=True).method.message_count)

    return ask


class NoAnswer(Exception):
    """The broker did not answer in time. The connection can no longer be used."""

    def __init__(self, seconds: float | None = None) -> None:
        super().__init__(f"no answer within {seconds or ANSWER_S:.0f} s")


class Session:
    """A connection that only looks at a broker: it reads queues and tests what the user may do."""

    def __init__(self, connection: pika.BlockingConnection, where: str, user: str) -> None:
        self.connection = connection
        self.where = where
        self.user = user
        self._useless = False

    def ask(
        self,
        action: Callable[[BlockingChannel], None],
        last: bool = False,
        seconds: float | None = None,
    ) -> str | None:
        """Try an action; returns the broker's reason for refusing it, or None if it is allowed.

        last: whether this is the session's last action. An action on a stream must be the last one:
        while a channel closes, pika rejects the messages that still arrive. Streams do not support
        rejections, so the broker then closes the connection.
        seconds: how long the action may take. Default: ``ANSWER_S``.
        Raises: NoAnswer. If the broker did not answer an earlier action, NoAnswer is raised at
        once.
        """
        with self._time_limit(seconds):
            channel = self.connection.channel()
            channel.confirm_delivery()
            try:
                action(channel)
            except ChannelClosedByBroker as error:
                return str(error.reply_text)
            harmless = [ConnectionClosedByBroker] if last else []
            with suppress(*harmless):
                channel.close()
        return None

    def close(self) -> None:
        """Close the connection: cleanly if the broker answers, otherwise at once."""
        if self.connection.is_open:
            with suppress(NoAnswer), self._time_limit():
                self.connection.close()
        if self._useless:
            abort(self.connection)

    @contextmanager
    def _time_limit(self, seconds: float | None = None) -> Iterator[None]:
        """Limit the time of a call. pika waits forever, unless an exception ends its loop."""
        if self._useless:
            raise NoAnswer
        loop = loop_of(self.connection)
        alarm = loop.call_later(seconds or ANSWER_S, partial(self._give_up, seconds))
        try:
            yield
        finally:
            if self.connection.is_open:
                loop.remove_timeout(alarm)

    def _give_up(self, seconds: float | None) -> None:
        self._useless = True
        raise NoAnswer(seconds)


@contextmanager
def open_session(
    url: str, names: Topology, name: str, login_s: float | None = None
) -> Iterator[Session]:
    """Connect to a broker for a ``Session`` of a few seconds.

    login_s: how long a busy broker may take to let this user in. Default: twice ``ANSWER_S``.
    Raises: UserError if the URL is invalid; BrokerUnreachable; AccessRefused.
    """
    settings = ConnectionSettings(url, names, None, ANSWER_S, 20)
    hosts = [host.current() for host in settings.credentials(name)]
    for host in hosts:
        host.socket_timeout = ANSWER_S
        host.blocked_connection_timeout = ANSWER_S / 2  # reported before NoAnswer
        host.stack_timeout = login_s or 2 * ANSWER_S
    where = describe_hosts(hosts)
    user = getattr(hosts[0].credentials, "username", "")
    logging.getLogger("pika").setLevel(logging.CRITICAL)  # its errors are reported below
    session = None
    try:
        session = Session(TolerantBlockingConnection(hosts), where, user)
        yield session
        session.close()
    except NoAnswer as error:
        raise BrokerUnreachable(
            f"RabbitMQ at {where} is reachable, but gave {error}: it is busy, or the network "
            "is slow"
        ) from None
    except AMQPConnectorException:  # not an AMQPError: connected, but without an answer
        raise BrokerUnreachable(
            f"{where} accepts connections but does not answer: RabbitMQ is busy or still starting, "
            "or the port belongs to another program"
        ) from None
    except ConnectionBlockedTimeout:
        raise PublishersBlocked(
            f"RabbitMQ at {where} has no memory or disk space left, so it accepts no messages"
        ) from None
    except (AMQPError, OSError) as error:
        cause = root_cause(error)
        if session is not None:
            raise BrokerUnreachable(
                f"the connection to RabbitMQ at {where} broke: {describe(cause)}"
            ) from None
        raise refusal_of(cause, where, hosts[0].credentials) or BrokerUnreachable(
            f"no RabbitMQ at {where}: {describe(cause, hosts[0])}"
        ) from None
