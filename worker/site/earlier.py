"""Aggregators up to release 0.3.0 send no verdicts, so a site works out what it can."""

from __future__ import annotations

from fluffle.broker import Envelope
from fluffle.schemas import Assignment
from fluffle.schemas.headers import MAX_STALENESS
from fluffle.schemas.messages import order
from fluffle.schemas.verdicts import verdicts_in


def is_stale_without_verdict(
    turn: Assignment, before: Envelope | None, after: Envelope | None
) -> bool:
    """before, after: the run's newest model before and after the turn's update left."""
    if before is None or after is None or verdicts_in(turn.run.run_id, after.headers):
        return False
    # A version that has arrived since then may contain this very update.
    newer = max(order(before.headers)[2], order(after.headers)[2] - 1) - turn.version
    limit = after.headers.get(MAX_STALENESS)
    return isinstance(limit, int) and newer > limit
