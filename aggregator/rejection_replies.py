"""Tells a sender at once why its message was rejected, if the message has ``reply_to``."""

from fluffle.aggregator.coordinator.rejection_groups import OF_THEIR_TIME
from fluffle.broker import AggregatorPort, Envelope
from fluffle.schemas import RunStamp
from fluffle.schemas.messages import Rejection, client_of
from fluffle.schemas.wire.rejection_reasons import REASONS


class RejectionReplies:
    """The replies of one leader."""

    def __init__(self, port: AggregatorPort, run: RunStamp) -> None:
        self._port = port
        self._run = run
        #: For each client, its last accepted update without the body.
        self._accepted: dict[str | None, Envelope] = {}

    def send(self, rejected: Envelope, reason: str, detail: str = "") -> None:
        """Reply to a rejected message, if its sender has asked for this."""
        if rejected.reply_to:
            rejection = Rejection(
                run=self._run,
                update_id=rejected.message_id or None,
                reason=reason,
                detail=": ".join(dict.fromkeys(filter(None, (REASONS[reason], detail))))[:2000],
                harmless=reason in OF_THEIR_TIME,
            )
            self._port.reply(rejected.reply_to, Envelope.of(rejection))

    def note_accepted(self, update: Envelope) -> None:
        """Remember whom to tell, because the first update of a run can be rejected later."""
        if update.reply_to:
            bare = Envelope(b"", message_id=update.message_id, reply_to=update.reply_to)
            self._accepted[client_of(self._run.run_id, update.message_id)] = bare

    def take_back(self, client: str, reason: str) -> None:
        """Reply to the client's last accepted update."""
        self.send(self._accepted.pop(client, Envelope(b"")), reason)
