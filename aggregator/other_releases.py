"""Names the workers, sites and helpers that have another protocol (``schemas.wire.protocol``).

Processes up to 0.9.0 compare no number, so the leader must stop them with what they do read. They
cannot read a model that has a ``release``. Their workers pass every turn with the header
``ONLY_FOR``, so none of them holds or loses a turn.
"""

import logging

from fluffle.aggregator.observers.presence import MAX_REMEMBERED
from fluffle.broker import Envelope
from fluffle.schemas import RunStamp
from fluffle.schemas.codec import one_line
from fluffle.schemas.wire.protocol import Mismatch

_log = logging.getLogger(__name__)


class OtherReleases:
    """The senders with another protocol that one leader has heard."""

    def __init__(self, run: RunStamp) -> None:
        self._run = run
        self._named: set[tuple[str, Mismatch]] = set()

    def hear(self, envelope: Envelope, sender: str = "") -> None:
        """Look at any message. Only its headers are read, because its body may have any form.

        sender: who has sent it, if its headers do not say so.
        """
        mismatch, headers = envelope.mismatch, envelope.headers
        # A message for an earlier leader may have waited, and its sender may be upgraded by now.
        if mismatch is None or RunStamp.of(headers) != self._run:
            return
        sender = sender or one_line(str(headers.get("worker") or envelope.user_id or "a sender"))
        if (sender, mismatch) not in self._named and len(self._named) < MAX_REMEMBERED:
            self._named.add((sender, mismatch))
            _log.warning(mismatch.line("the aggregator", sender))
