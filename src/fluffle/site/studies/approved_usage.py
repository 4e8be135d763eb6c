"""Counts how much of an approved amount of use is used up. The audit log is the only record."""

from collections import Counter
from collections.abc import Mapping
from typing import Any, Literal

from fluffle.schemas import ClientFailed, ClientUpdate, Evaluation
from fluffle.schemas.study.assessment import Assessment
from fluffle.schemas.study.proposals import ONLY_VALIDATES, USED_UP
from fluffle.schemas.study.requests import Answer
from fluffle.site.studies.store import Decision

Use = Literal["trainings", "evaluations"]
#: What a message counts as. A failure counts, because it can tell something about the data.
USES: Mapping[str, Use] = {
    ClientUpdate.type: "trainings",
    ClientFailed.type: "trainings",
    Evaluation.type: "evaluations",
    Assessment.kind: "evaluations",
    Answer.kind: "evaluations",
}


def approval_fields(approval: Decision) -> dict[str, Any]:
    """Returns the fields by which a line ``sending`` names its approval."""
    return {"study": approval.study, "approved_at": approval.decided_at}


class Usage:
    """The number of messages that were sent under each approval."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, float, Use]] = Counter()

    def add(self, entry: Mapping[str, Any]) -> None:
        """Count a line ``sending`` of the audit log."""
        if "approved_at" in entry:
            self._counts[entry["study"], entry["approved_at"], USES[entry["type"]]] += 1

    def of(self, approval: Decision, use: Use) -> int:
        """Returns how many trainings or evaluations have left under this approval."""
        return self._counts[approval.study, approval.decided_at, use]

    def objection(self, approval: Decision, use: Use) -> str:
        """Returns why the approval covers no further use of this kind; "" if it does."""
        most = approval.trainings if use == "trainings" else approval.evaluations
        if most is None or self.of(approval, use) < most:
            return ""
        if use == "trainings" and approval.validates and most == 0:
            return ONLY_VALIDATES
        return (
            f"{USED_UP}{most} {use} of this study, and they are used up. For more, "
            f"the site runs fluffle site approve again, with --{use}"
        )
