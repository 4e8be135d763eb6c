"""Lets programs and pickles use the names in ``old_names``, with a warning.

An old name gives the same object as the new one, so no class exists twice.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from fluffle.base.old_names import MOVED, REMOVED_PACKAGES, RENAMED

_PREFIX = "fluffle."


class _Importer:
    """The finder for old names, and the loader for moved modules."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        below = name.removeprefix(_PREFIX)
        if below in MOVED:
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        if below in REMOVED_PACKAGES:
            return ModuleSpec(name, None, is_package=True)
        spec = PathFinder.find_spec(name, path) if below in RENAMED else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _RenamingLoader(name, spec.loader.path)
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        new = _PREFIX + MOVED[old.removeprefix(_PREFIX)]
        # An import returns what is in sys.modules after this method.
        sys.modules[old] = importlib.import_module(new)
        # Python hides a DeprecationWarning that a task's file causes.
        warnings.warn(f"{old} has moved: import {new}", FutureWarning, stacklevel=2)


class _RenamingLoader(SourceFileLoader):
    """Gives a module a ``__getattr__``, so that its own file needs no old names."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = partial(_find_renamed, module)
        return module


def _find_renamed(module: ModuleType, old: str) -> object:
    new = RENAMED[module.__name__.removeprefix(_PREFIX)].get(old)
    if new is None:
        raise AttributeError(f"module {module.__name__!r} has no attribute {old!r}")
    path, _, name = new.rpartition(".")
    home = importlib.import_module(_PREFIX + path) if path else module
    warnings.warn(f"{old} has moved: use {home.__name__}.{name}", FutureWarning, stacklevel=2)
    return getattr(home, name)


def install() -> None:
    """Accept old names. The importer comes first, because Python's own finder would load the
    modules of a moved package a second time.
    """
    sys.meta_path.insert(0, _Importer())
