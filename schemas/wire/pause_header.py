"""How long a training has made no progress. Events of the kind "training" carry this in a header.

The header has no count of steps, because that would tell the number of a site's examples.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple, Self

from fluffle.schemas.wire.headers import PAUSE

_FORMAT = re.compile(r"([0-9]{1,9})( steps)?")


class PauseReport(NamedTuple):
    """What a worker or site knows about the progress of one training."""

    #: The time since the last step or new byte, or else since the work began.
    seconds: int
    #: Whether the engine has counted a step of this training, so that further ones can be expected.
    has_steps: bool = False

    @classmethod
    def of(cls, headers: Mapping[str, int | str]) -> Self | None:
        """Read an event's headers. Returns None if its sender tells nothing about its progress."""
        found = _FORMAT.fullmatch(str(headers.get(PAUSE, "")))
        return cls(int(found[1]), bool(found[2])) if found else None

    def headers(self) -> dict[str, int | str]:
        """Returns the header that ``of`` reads."""
        return {PAUSE: f"{self.seconds} steps" if self.has_steps else str(self.seconds)}
