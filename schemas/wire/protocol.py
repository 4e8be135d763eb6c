"""The protocol's number, and what a process says if a sender has another one.

Every message on the broker has the headers ``protocol`` and ``release``. Only the number is
compared, and the release is for people. Nobody begins work for a sender with another number. But
finished work counts if it can be read, because it may have waited in a queue during an upgrade.

Two releases must always understand each other this far: these headers, the headers of a run's
stamp, and the event "unable".
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.metadata import version

#: Raise it if a message, a header or a letter gets a form or a meaning that the last release lacks.
PROTOCOL = 2
#: The number of the releases up to 0.9.0, which send neither header.
UNNUMBERED = 1
RELEASE = version("fluffle")
HEADERS: Mapping[str, int | str] = {"protocol": PROTOCOL, "release": RELEASE}
#: A header of the messages that only refuse another protocol. If the aggregator has been upgraded
#: by the time they arrive, they are outdated.
REFUSES_PROTOCOL = "refuses_protocol"


@dataclass(frozen=True)
class Mismatch:
    """The protocol of a sender, if it is not this process's."""

    #: 0 if the header is no valid number.
    protocol: int
    release: str = ""

    @classmethod
    def of(cls, headers: Mapping[str, int | str]) -> Mismatch | None:
        """Returns None if the sender has this process's protocol."""
        number = headers.get("protocol", UNNUMBERED)
        if number == PROTOCOL:
            return None
        release = str(headers.get("release", ""))
        is_printable = re.fullmatch(r"[\w.+-]{1,32}", release, re.ASCII)
        return cls(number if isinstance(number, int) else 0, release if is_printable else "")

    def contrast(self, receiver: str, sender: str) -> str:
        """Returns a sentence with both releases. receiver: this process, in the reader's words."""
        ours, theirs = f"Fluffle {RELEASE}", f"Fluffle {self.release}"
        if self.protocol == UNNUMBERED and not self.release:
            theirs = "Fluffle 0.9.0 or older"
        elif self.release in ("", RELEASE):  # such as a client that is not Fluffle
            ours, theirs = f"{ours} (protocol {PROTOCOL})", f"protocol {self.protocol}"
        return f"{receiver} has {ours}, but {sender} has {theirs}"

    def line(self, receiver: str, sender: str) -> str:
        """As ``contrast``, with the remedy."""
        return f"{self.contrast(receiver, sender)}. Install the same release on both"
