"""How far a download or an upload is. Events carry this in a header, for displays only."""

import re
from collections.abc import Mapping
from typing import NamedTuple, Self

from fluffle.schemas.wire.headers import TRANSFER

_FORMAT = re.compile(r"(downloading|uploading|queued) ([0-9]{1,2}|100) ([0-9]{1,12})")


class TransferProgress(NamedTuple):
    """The state of one transfer."""

    #: "downloading" or "uploading", except in ``QUEUED``.
    activity: str
    percent: int
    bytes_a_second: int
    #: The most bytes that the transfer has ever reached, also before it began again. With several
    #: transfers, their sum. The header does not have this number.
    furthest: int = 0

    @classmethod
    def of(cls, headers: Mapping[str, int | str]) -> Self | None:
        """Read an event's headers. Returns None if they describe no transfer."""
        found = _FORMAT.fullmatch(str(headers.get(TRANSFER, "")))
        return cls(found[1], int(found[2]), int(found[3])) if found else None

    def headers(self) -> dict[str, int | str]:
        """Returns the header that ``of`` reads."""
        return {TRANSFER: f"{self.activity} {self.percent} {self.bytes_a_second}"}

    def __str__(self) -> str:
        if self == QUEUED:
            return "waits for its job"
        return f"{self.activity}, {self.percent} %, {self.bytes_a_second * 8 / 1e6:,.1f} Mbit/s"


#: What a site tells instead of a transfer while its training waits in a cluster's queue.
QUEUED = TransferProgress("queued", 0, 0)
