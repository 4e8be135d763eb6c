"""Aggregators up to release 0.3.0 send no verdicts, so a site works out what it can."""

from __future__ import annotations

from fluffle.schemas import Assignment
from fluffle.schemas.decoded_headers import ModelHeaders


def is_stale_without_verdict(
    turn: Assignment, before: ModelHeaders | None, after: ModelHeaders | None
) -> bool:
    """before, after: of the run's newest model before and after the turn's update left."""
    if before is None or after is None or after.verdicts:
        return False
    # A version that has arrived since then may contain this very update.
    newer = max(before.order.version, after.order.version - 1) - turn.version
    return after.is_too_stale(newer)
