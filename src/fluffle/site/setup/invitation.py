"""An invitation is one JSON file from the organiser.

An invitation with a password must be sent over a secure channel. If the invitation has no password,
the site creates its own key.
"""

import json
import re
import tomllib
from dataclasses import asdict, dataclass
from pathlib import Path

from fluffle.base.output_files import explain_os_errors
from fluffle.base.toml_text import from_toml
from fluffle.schemas import UserError
from fluffle.site.setup.file_writing import write_file

#: The type of every invitation file.
KIND = "fluffle-invitation"
_SANDBOX_OFF = re.compile(r"""(\bsandbox["']?[ \t]*=[ \t]*)false\b""")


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

    @property
    def suggests_no_sandbox(self) -> bool:
        """Whether the suggested policy would turn the sandbox off."""
        return _turns_sandbox_off(self.policy)

    def first_policy(self) -> str:
        """Returns the suggested policy with the sandbox on, because only the site may turn it off.
        Raises: UserError if its key cannot be found.
        """
        if not self.suggests_no_sandbox:
            return self.policy
        policy = _SANDBOX_OFF.sub(r"\1true", self.policy)
        if _turns_sandbox_off(policy):
            raise UserError(
                "The invitation's policy turns the sandbox off, which only the site may do. Ask "
                "the organiser for an invitation without this key."
            )
        return policy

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
        except ValueError, KeyError, TypeError, AttributeError:
            raise UserError(
                f"{path} is not an invitation. `fluffle site invite` creates an invitation."
            ) from None
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", str(made.name)):
            raise UserError(
                f"{path} is not a valid invitation: {str(made.name)[:64]!r} is not a valid name"
            )
        return made


def _turns_sandbox_off(policy: str) -> bool:
    # As ``read_toml`` will read the site's file.
    text = re.sub(r"\r\n?", "\n", policy.removeprefix("\ufeff"))
    try:
        code = from_toml(text, "the invitation's policy").get("code")
    except tomllib.TOMLDecodeError as error:
        raise UserError(
            f"The invitation's policy is not valid TOML ({error}). Ask the organiser for a new one."
        ) from None
    return isinstance(code, dict) and code.get("sandbox") is False
