"""Corrects the spelling of names in experiment files."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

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


def _plain(name: str) -> str:
    return re.sub("[-_ ]", "", name).casefold()
