"""Whether a run has ended because its numbers were no longer finite.

Evaluations leave out what is not finite, so only the reason for the end tells.
"""

import re

from fluffle.aggregator.ledger.reader import LedgerReader

_OF_EVALUATION = re.compile(r"(?:diverged at|the loss of) version (\d+)")
_OF_TRAININGS = "the training diverged"


def diverged_at(ledger: LedgerReader) -> int | None:
    """Returns the version whose loss was not finite, or from which the trainings diverged. Returns
    None if the run has not diverged.
    """
    meta = ledger.meta
    detail = meta.get("detail", "") if meta["status"] == "failed" else ""
    if found := _OF_EVALUATION.match(detail):
        return int(found[1])
    return max(0, ledger.latest_version()) if _OF_TRAININGS in detail else None
