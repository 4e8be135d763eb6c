"""A channel that opens again, after a pause, when the broker closes it.

The broker closes a channel after an acknowledgement timeout, a 404 or a 406, and pika reports a
closed channel only on request. If a queue is deleted, the broker only cancels the queue's
consumers. A robust channel notices when it was closed, and when its consumers were cancelled.
"""

import math
import re
import time
from typing import Any, Protocol

from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from fluffle.broker.errors import OTHER_RELEASE, AccessRefused, TopologyMismatch, refuses_workers
from fluffle.broker.rabbitmq.amqp.connection import Backoff, Link
from fluffle.broker.rabbitmq.amqp.error_messages import describe
from fluffle.broker.rabbitmq.amqp.oauth_token import is_expiry_error

#: Reply codes that close a channel.
ACCESS_REFUSED = 403
NOT_FOUND = 404
PRECONDITION_FAILED = 406
#: A part of RabbitMQ's error if the virtual host or the broker allows no more queues.
_QUEUE_LIMIT = "queue limit in"
#: An aggregator that starts together with its workers may take so many seconds longer than they.
_START_S = 15.0


class Declarer(Protocol):
    """Declares queues and exchanges on a channel, if the user has the permission."""

    def broken(
        self, channel: Channel, error: ChannelClosedByBroker, link: Link, stood: bool
    ) -> bool:
        """Handle a channel that the broker closed; returns False if the cause is unknown.

        stood: whether this channel has worked before.
        """


class RobustChannel:
    """A channel that is opened again whenever it is lost. All methods run in the I/O thread."""

    #: For the log: which messages of this channel may need a longer ``consumer_timeout``.
    needs_time = "longer trainings or a longer aggregation.hold_s"
    #: Whether a healthy run deletes this channel's queue, so that a cancellation is not logged.
    expects_deletion = False

    def __init__(self, link: Link, declares: Declarer | None = None) -> None:
        """The link's ``fail`` is called with errors that a retry cannot fix (permissions,
        arguments).

        declares: declares the topology of this channel, and handles refusals.
        """
        self.link = link
        self._declares = declares
        self.channel: Channel | None = None
        self.backoff = Backoff(most=2.0)
        self._wanted = False
        #: Whether the channel has worked before.
        self.has_worked = False
        self._doubted = False
        self._waits_since = math.inf
        #: Missing objects on the broker that were already logged.
        self._missed: set[str] = set()

    @property
    def open_channel(self) -> Channel | None:
        """The channel if it is open; else None."""
        return self.channel if self.channel is not None and self.channel.is_open else None

    def opened(self, channel: Channel) -> None:
        """Called for each new channel. Subclasses declare their queues and subscribe here."""
        raise NotImplementedError

    def lost(self, error: BaseException) -> None:
        """Called when the channel has ended. Subscriptions and unacked messages are lost."""

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """Handle a channel that the broker closed; returns False if the cause is unknown."""
        declares = self._declares
        return declares is not None and declares.broken(channel, error, self.link, self.has_worked)

    def open(self) -> None:
        """Open the channel, and keep it open."""
        self._wanted = True
        connection = self.link.connection
        if connection is not None and self.link.is_up and self.channel is None:
            self.channel = connection.channel(on_open_callback=self._opened)
            self.channel.add_on_close_callback(self._closed)

    def close(self) -> None:
        """Close the channel until ``open`` is called again."""
        self._wanted = False
        self.restart()

    def restart(self) -> None:
        """Close the channel. If ``close`` was not called, a new channel is opened after a pause."""
        if channel := self.open_channel:
            channel.close()

    def report_missing(self, what: str) -> None:
        """Log once that the broker lacks a queue or exchange, which another process must make."""
        if what not in self._missed:
            self._missed.add(what)
            self.link.warn(what)

    def mark_working(self) -> None:
        """Record that the channel works, so no queue or exchange is missing any more."""
        self.has_worked = True
        if self._missed:
            self._missed.clear()
            self.link.inform("the missing queue or exchange now exists on the broker")

    def link_up(self) -> None:
        """Open the channel on the new connection."""
        self.open()

    def _opened(self, channel: Channel) -> None:
        if not self._wanted:
            channel.close()
            return
        channel.add_on_cancel_callback(self._cancelled)
        self.opened(channel)

    def cancelled(self) -> None:
        """Called when the broker has ended a subscription. The channel will open again."""

    def _cancelled(self, _frame: Any) -> None:
        self.cancelled()
        if not self.expects_deletion:
            self.link.warn(
                "the broker ended a subscription: its queue was deleted, or a message was not "
                "acked within consumer_timeout (in the broker's rabbitmq.conf). Fluffle "
                "subscribes again"
            )
        self.restart()

    def _closed(self, channel: Channel, error: BaseException) -> None:
        if channel is not self.channel:
            return
        self.channel = None
        self.lost(error)
        if not self.link.is_up or not self._wanted:
            return
        if is_expiry_error(getattr(error, "reply_text", "")):
            self.link.reconnect("the token has expired")  # the next one uses the newest token
            return
        if isinstance(error, ChannelClosedByBroker) and not self.broken(channel, error):
            if error.reply_code == ACCESS_REFUSED and self.has_worked and not self._doubted:
                self._doubted = True  # a deleted user loses its permissions first
                self.link.reconnect("permissions have changed")
                return
            fatal = _fatal(error, self.has_worked, self.link.server_version)
            if fatal is not None:
                self.link.fail(fatal)
                return
            if error.reply_code == NOT_FOUND and self.has_worked:
                self.report_missing(_what_is_missing(error))
            elif error.reply_code == NOT_FOUND:
                self._await_aggregator()
            else:
                self.link.warn(_explain(error, self.needs_time))
        self.link.later(self.backoff.next(), lambda: self.open() if self._wanted else None)

    def _await_aggregator(self) -> None:
        self._waits_since = min(self._waits_since, time.monotonic())
        if time.monotonic() - self._waits_since >= _START_S:
            self.report_missing("no aggregator has set up this federation yet; waiting for one")


def _fatal(error: ChannelClosedByBroker, has_worked: bool, version: str) -> Exception | None:
    if error.reply_code == ACCESS_REFUSED:
        if "configure access" in error.reply_text and (refusal := refuses_workers(version)):
            return AccessRefused(f"{refusal} ({error.reply_text}): {OTHER_RELEASE}")
        return AccessRefused(
            f"RabbitMQ refused a permission that Fluffle needs: {error.reply_text}. Check the "
            "name of the federation. To give the user its permissions in this federation, run "
            "`fluffle broker users` again, or for a site `fluffle site invite`, with the same "
            "options"
        )
    if error.reply_code == PRECONDITION_FAILED and "user_id property" in error.reply_text:
        return AccessRefused(
            "the broker's URL names another user than the certificate or token "
            f"({error.reply_text}): write the name in the certificate or token into the URL, "
            "amqps://NAME@host"
        )
    if error.reply_code == PRECONDITION_FAILED and "inequivalent arg" in error.reply_text:
        return TopologyMismatch(
            "a queue or exchange of this name already exists on RabbitMQ, with other arguments: "
            f"{error.reply_text}. Choose another --federation. Do not delete a queue, because its "
            "updates would be lost"
        )
    # If the channel has worked before, this is not an error: the broker may still count the queue
    # of a dead connection.
    if _QUEUE_LIMIT in error.reply_text and not has_worked:
        return AccessRefused(
            f"RabbitMQ allows no more queues: {error.reply_text}. A federation needs eight "
            "queues, and one more for each worker, evaluator and site. Increase the limit "
            "(rabbitmqctl set_vhost_limits), or delete unused queues"
        )
    return None


def _what_is_missing(error: ChannelClosedByBroker) -> str:
    match = re.search(r"no (?:exchange|queue) '[^']*'", error.reply_text)
    missing = match[0] if match else error.reply_text
    return f"the broker now has {missing}. Fluffle waits until an aggregator creates it again"


def _explain(error: ChannelClosedByBroker, needs_time: str) -> str:
    if "delivery acknowledgement" in error.reply_text:
        return (
            "a message was not acked in the time that the broker allows, and is delivered again. "
            f"For {needs_time}, increase consumer_timeout in the broker's rabbitmq.conf"
        )
    return f"the broker closed a channel ({describe(error)}); opening another one"
