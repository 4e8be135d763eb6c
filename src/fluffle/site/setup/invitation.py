"""An invitation is one JSON file from the organiser.

An invitation with a password must be sent over a secure channel. If the invitation has no password,
the site creates its own key.
"""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass
from pathlib import Path

from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import UserError
from fluffle.site.setup.file_writing import write_file

#: The type of every invitation file.
KIND = "fluffle-invitation"


@dataclass
class Invitation:
    """The file that an organiser sends to a new site, with what the site needs to connect."""

    name: str
    broker: str
    federation: str
    password: str
    ca: str = ""
    policy: str = ""
    #: Whether the site creates a key and gets a certificate instead of a password.
    certificate: bool = False

    def write(self, path: Path) -> None:
        """Write the file so that only you can read it."""
        text = json.dumps({"kind": KIND, **asdict(self)}, indent=1) + "\n"
        write_file(path, text, private=True)

    @classmethod
    def read(cls, path: Path) -> Invitation:
        """Reads an invitation from a file."""
        try:
            with explain_os_errors(f"read {path}"):
                found = json.loads(path.read_text(encoding="utf-8"))
            if found.pop("kind") != KIND:
                raise ValueError
            made = cls(**found)
        except (ValueError, KeyError, TypeError, AttributeError):
            raise UserError(
                f"{path} is not an invitation. `fluffle site invite` creates an invitation."
            ) from None
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", str(made.name)):
            raise UserError(
                f"{path} is not a valid invitation: {str(made.name)[:64]!r} is not a valid name"
            )
        return made
