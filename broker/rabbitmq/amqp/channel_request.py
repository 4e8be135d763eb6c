"""One command that the broker may refuse. A refusal closes a channel, so it gets its own."""

from collections.abc import Callable

from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.robust_channel import ACCESS_REFUSED, NOT_FOUND, RobustChannel

#: Sends a command, with this callback for the broker's answer.
Command = Callable[[Channel, Callable[[object], None]], object]


class ChannelRequest(RobustChannel):
    """Sends its command on each new channel, until the broker has answered."""

    def __init__(self, link: Link, command: Command) -> None:
        super().__init__(link)
        self._command = command
        #: None until the broker has answered. ``link.changed`` protects it.
        self.is_granted: bool | None = None

    def opened(self, channel: Channel) -> None:
        """Send the command."""
        self._command(channel, lambda _frame: self._answered(is_granted=True))

    def broken(self, channel: Channel, error: ChannelClosedByBroker) -> bool:
        """A missing right or object is an answer, too."""
        if error.reply_code not in (ACCESS_REFUSED, NOT_FOUND):
            return False
        self._answered(is_granted=False)
        return True

    def _answered(self, is_granted: bool) -> None:
        self.close()
        with self.link.changed:
            self.is_granted = is_granted
            self.link.changed.notify_all()
