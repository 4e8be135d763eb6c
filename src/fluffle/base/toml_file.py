"""Reads every TOML file that users write."""

import re
import tomllib
from pathlib import Path
from typing import Any

from fluffle.base.errors import UserError
from fluffle.base.toml_text import from_toml

#: The remedy for a Windows path in double quotes, in which TOML reads \t as a tab.
SLASHES = "write / instead of \\ in paths"
#: A path such as "C:\temp". It can be valid TOML, but then has a tab.
_DRIVE = re.compile(r'\s*[\w.-]+\s*=\s*"[A-Za-z]:\\\w')


def read_toml(path: Path, if_missing: str = "") -> dict[str, Any]:
    """Returns the tables of a TOML file, also if Windows has saved it.

    if_missing: the message if the file does not exist.
    """
    try:
        content = path.read_bytes()
    except FileNotFoundError, NotADirectoryError:
        raise UserError(if_missing or f"there is no file {path}") from None
    except OSError as error:
        raise UserError(f"Cannot read {path}: {error.strerror}") from None
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise UserError(f"{path} is not in UTF-8, which TOML needs. Save it as UTF-8.") from None
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    for number, line in enumerate(text.split("\n"), 1):
        if _DRIVE.match(line):
            raise UserError(f"{path}, line {number}: {SLASHES}")
    try:
        return from_toml(text, str(path))
    except tomllib.TOMLDecodeError as error:
        raise UserError(f"{path} is not valid TOML: {error}") from None
