"""Logs why a site's update was not counted. The aggregator replies at once, and repeats the reason
with the next version, because a reply may be lost.
"""

import logging
from collections import deque

from fluffle.base.errors import printable
from fluffle.schemas.messages import Rejection
from fluffle.schemas.wire.rejection_reasons import REASONS

_log = logging.getLogger(__name__)

#: In this number of seconds, the log shows only the first rejections for each reason.
_EVERY_S = 600.0
_replied: deque[str | None] = deque(maxlen=16)


def warn_of_reply(reply: Rejection) -> None:
    """Log a reply, unless its message has only come late. A verdict then says if that matters."""
    if not (reply.harmless or reply.reason == "unknown_run"):
        _replied.append(reply.update_id)
        _warn(printable(reply.update_id or "", 200), reply.reason, printable(reply.detail, 700))


def warn_of_verdict(update_id: str, verdict: str) -> None:
    """Log a rejection that a model names, unless its reply was logged."""
    if update_id not in [*_replied]:
        _warn(update_id, verdict, REASONS.get(verdict, "an unknown reason"))


def _warn(update_id: str, reason: str, detail: str) -> None:
    _log.warning(
        f"the update {update_id} was not counted ({reason}: {detail})",
        extra={"kind": reason, "every_s": _EVERY_S},
    )
