"""The code of a site's refusal, which says what its text means. It travels in a header.

Every new reason of a site needs a code. Among figures, the name of its field begins with ``why_``.
"""

from collections.abc import Mapping
from enum import StrEnum

_HEADER = "refusal_code"


class RefusalCode(StrEnum):
    """Whether a refusal is on purpose, and whether the site has looked at its data for it."""

    #: The site's policy or its people have decided so, whatever its data are.
    DECIDED = "decided"
    #: The site lacks something other than data, such as an approval, a release or the weights.
    NOT_READY = "not-ready"
    #: The task has run, and the policy withholds the result, for example of too few patients.
    WITHHELD = "withheld"
    #: The data or the task give no result.
    FAILED = "failed"

    @property
    def is_on_purpose(self) -> bool:
        """Whether nobody has a fault to mend."""
        return self in (RefusalCode.DECIDED, RefusalCode.WITHHELD)

    def headers(self) -> dict[str, int | str]:
        """Returns the code as a message's headers."""
        return {_HEADER: self.value}

    @classmethod
    def of(cls, headers: Mapping[str, int | str]) -> RefusalCode | None:
        """Returns None if the headers have no valid code."""
        return next((code for code in cls if code == headers.get(_HEADER)), None)
