"""The names of settings in tables and figures. The names come from a sweep or from the user."""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from fluffle.results.completion import PLAN
from fluffle.schemas import UserError


def names_of(folders: Iterable[Path]) -> dict[Path, str]:
    """Returns the name of each run's settings, if the user named them in a sweep."""
    names_in = cache(_names_in)  # read each plan only once
    found: dict[Path, str] = {}
    for folder in folders:
        place = folder.resolve()
        if name := names_in(place.parent / PLAN).get(place.name):
            found[folder] = name
    return found


def check_names(names: Sequence[str], settings: Sequence[str]) -> None:
    """Raises: UserError if there are not as many names as settings, or if two names are equal."""
    if len(names) != len(settings) or len({*names}) < len(names):
        raise UserError(
            f"--name: give {len(settings)} different names, one for each setting in this order: "
            f"{'; '.join(settings)}"
        )


def _names_in(plan: Path) -> dict[str, str]:
    with suppress(OSError, ValueError, KeyError, TypeError):  # no sweep, or a damaged plan
        runs = json.loads(plan.read_text(encoding="utf-8"))["runs"]
        return {run["folder"]: run["name"] for run in runs if "name" in run}
    return {}
