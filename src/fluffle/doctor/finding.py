"""The result of one check."""

from dataclasses import dataclass, field
from typing import Any, Literal, Self


@dataclass(frozen=True)
class Finding:
    """The result of a check: what exists, or what is missing and how to get it."""

    name: str
    #: ok; lack: something that many people need is missing; note: information, nothing is wrong.
    status: Literal["ok", "lack", "note"]
    found: str
    get: str = ""
    #: The facts in ``found``, in a form for programs.
    facts: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, name: str, found: str, lacks: str, facts: dict[str, Any]) -> Self:
        """Returns the result of a check.

        lacks: how to get what is missing; "" if nothing is missing.
        """
        return cls(name, "lack" if lacks else "ok", found, lacks, facts)
