"""Lets a study import its own files, even if an installed package has the same name."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

from fluffle.plugins.code_files import is_reserved


class StudyImports:
    """Until ``close``, ``import`` finds these files in this folder first."""

    def __init__(self, folder: Path, files: Iterable[str]) -> None:
        self._folder = str(folder.resolve())
        tops = {name.partition("/")[0].removesuffix(".py") for name in files}
        self._tops = {name for name in tops if not is_reserved(name)}
        self._set_aside = self._take_modules()
        sys.meta_path.insert(0, self)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Returns the import spec of one of the study's modules; None for other modules."""
        return PathFinder.find_spec(name, [self._folder]) if name in self._tops else None

    def close(self) -> None:
        """Forget the study's modules, and bring back those that they have hidden."""
        sys.meta_path.remove(self)
        self._take_modules()
        sys.modules.update(self._set_aside)

    def _take_modules(self) -> dict[str, ModuleType]:
        names = [name for name in [*sys.modules] if name.partition(".")[0] in self._tops]
        return {name: sys.modules.pop(name) for name in names}
