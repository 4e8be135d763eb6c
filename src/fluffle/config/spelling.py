"""Corrects the spelling of names in experiment files, and explains frequent mistakes in TOML."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Mapping
from typing import Any

from fluffle.base.errors import printable
from fluffle.plugins import registry
from fluffle.plugins.user_code import is_custom

#: Keys with the name of a plug-in: table, key and registry.
_NAMED = (
    ("task", "name", registry.TASK),
    ("aggregation", "strategy", registry.STRATEGY),
    ("aggregation", "trigger", registry.TRIGGER),
    ("partition", "kind", registry.PARTITION),
    ("participation", "selection", registry.SELECTION),
    ("training", "algorithm", registry.ALGORITHM),
)
#: What is wrong in a line that is not TOML, and what to write instead.
_MISTAKES = (
    (r"[“”„‟‘’]", 'write straight quotes, "…"'),
    (r"=\s*[-+]?\d+,\d+\s*(#.*)?$", "write a decimal point instead of the comma"),
    (r"=\s*[-+]?[\d.]+\s*%", "write a fraction, such as 0.1 for 10 %"),
    (r"=\s*(True|False)\b", "write true or false in small letters"),
    (r'=\s*".*\\', "write / instead of \\ in paths"),
    (r"^\s*[\w.-]+\s*:", "write KEY = VALUE"),
    (r"=\s*[A-Za-z]", "put the text in quotes"),
    (r";\s*$", "remove the semicolon"),
)


def spell_names(document: Mapping[str, Any]) -> None:
    """Change names such as ``FedAvg`` to ``fedavg``: capital letters, _ and - do not matter."""
    for table, key, plugins in _NAMED:
        keys = document.get(table)
        if not isinstance(keys, dict):
            continue
        name = keys.get(key)
        if isinstance(name, str) and re.search("[A-Z_ ]", name) and not is_custom(name):
            known = plugins.names()
            keys[key] = name if name in known else same_name(name, known) or name


def same_name(name: str, known: Iterable[str]) -> str | None:
    """Returns the known name that differs only in capital letters, blanks, _ and -; else None."""
    return next((one for one in known if _plain(one) == _plain(name)), None)


def explained(error: tomllib.TOMLDecodeError, text: str) -> str:
    """For a text that is not valid TOML, returns the line with the error, and how to correct it."""
    said, lines = str(error), text.rstrip().splitlines()
    found = re.search(r"at line (\d+)", said)
    number = min(int(found[1]) if found else len(lines), len(lines))
    line = lines[number - 1]
    remedy = next((remedy for wrong, remedy in _MISTAKES if re.search(wrong, line)), said)
    if re.search("twice|overwrite", said):
        remedy = "this name is in the file twice. Use the name only once"
    return f"line {number}, {printable(line, 80)}: {remedy}"


def _plain(name: str) -> str:
    return re.sub("[-_ ]", "", name).casefold()
