"""The evaluations of a run that have failed, as evaluators have reported them."""

from pydantic import BaseModel

from fluffle.aggregator.ledger.reader import LedgerReader

#: The key in the table ``meta``.
FAILED_EVALUATIONS = "failed_evaluations"


class FailedEvaluations(BaseModel):
    """How many have failed, and the version and the error of the last one."""

    times: int = 0
    version: int = -1
    reason: str = ""

    @classmethod
    def of(cls, ledger: LedgerReader) -> FailedEvaluations:
        """Read them from a ledger."""
        return cls.model_validate_json(ledger.meta.get(FAILED_EVALUATIONS, "{}"))

    def sentence(self) -> str:
        """Returns what displays say; "" if none has failed."""
        last = f"version {self.version}: {self.reason}"
        if self.times > 1:
            return f"{self.times} evaluations have failed. The last was that of {last}"
        return f"An evaluation has failed, that of {last}" if self.times else ""
