"""What a leader does only for sites of earlier releases."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from fluffle.aggregator.observers.presence import Presence
from fluffle.schemas import ClientUpdate, Event, Message
from fluffle.schemas.wire.headers import CHECKS_TASK
from fluffle.schemas.wire.stall_header import StallReport
from fluffle.schemas.wire.transfer_progress import TransferProgress

_log = logging.getLogger(__name__)


def join_by_update(presence: Presence, site: str, message: Message) -> None:
    """A site of 0.4.0 tells only the run's first leader that it has joined."""
    if site not in presence.last_heard and isinstance(message, ClientUpdate):
        presence.hear(Event(run=message.run, kind="joined", worker=site))


def stall_report_of_transfer(headers: Mapping[str, int | str]) -> StallReport | None:
    """A report of 0.5.0 has no ``StallReport``. Its only sign of progress is a transfer."""
    return StallReport(0) if TransferProgress.of(headers) else None


def warn_if_unchecked(event: Event, headers: Mapping[str, int | str]) -> None:
    """Log if the site that has sent this event joins the run without a check of its task."""
    if event.kind == "joined" and CHECKS_TASK not in headers:
        _log.warning(
            f"{event.worker} has an earlier release of Fluffle, which trains its own task whatever "
            "the run names. Ask the site which task it has, or to upgrade.",
            extra={"kind": f"unchecked {event.worker}"},
        )
