"""Explains imports of the time when Fluffle's packages were not below ``fluffle``."""

from __future__ import annotations

import re
import sys
import traceback

_OLD_IMPORT = re.compile(
    r"from (?P<module>(?P<package>aggregator|broker|schemas|simulation|worker)\b[\w.]*)"
    r" import (?P<names>[\w, ]+)$"
)


def import_hint(error: BaseException, frames: traceback.StackSummary) -> str:
    """If an import worked only in earlier releases, returns how to write it now."""
    old = _OLD_IMPORT.match(frames[-1].line or "") if frames else None
    if not isinstance(error, ModuleNotFoundError) or old is None:
        return ""
    names = [name.strip() for name in old["names"].split(",")]
    homes = getattr(sys.modules["fluffle"], "_HOMES", {})
    package = f"fluffle.{old['package']}"
    offered = all(homes.get(name, "").startswith(package) for name in names)
    home = "fluffle" if offered else f"fluffle.{old['module']}"
    return f"; write: from {home} import {', '.join(names)}"
