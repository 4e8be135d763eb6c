"""Lets a study import its own files, even if an installed package has the same name."""

import sys
from collections.abc import Iterable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from fluffle.plugins.code_files import is_reserved


class _Finder(NamedTuple):
    folder: str
    modules: set[str]

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return PathFinder.find_spec(name, [self.folder]) if name in self.modules else None


def prefer_modules(folder: Path, files: Iterable[str]) -> None:
    """From now on, ``import`` finds these files in this folder first."""
    tops = {name.partition("/")[0].removesuffix(".py") for name in files}
    modules = {name for name in tops if not is_reserved(name)}
    for name in [*sys.modules]:
        if name.partition(".")[0] in modules:
            del sys.modules[name]
    sys.meta_path.insert(0, _Finder(str(folder), modules))
