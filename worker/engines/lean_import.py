"""Imports TensorFlow and Keras without optional packages that training does not use.

TensorFlow and Keras import several optional packages if these are installed. For example, they
import JAX for a converter, Matplotlib for image galleries, pandas to recognise its tables, IPython
for notebooks, and SciPy for sound. These packages take a third of the import time, and 80 MB in
each process. So while TensorFlow and Keras are imported, stand-ins replace packages that are not
imported yet. The real package is imported when code first uses its stand-in. Trainings on JAX do
not import TensorFlow.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

from fluffle.base.imports import gc_disabled
from fluffle.worker import keras_internals
from fluffle.worker.engines.tensorflow import internals as tensorflow_internals

_OPTIONAL_IMPORTS = keras_internals.OPTIONAL_IMPORTS | tensorflow_internals.OPTIONAL_IMPORTS

#: Entries for ``sys.modules``. None makes an import fail, as if the package were missing.
_StandIns = dict[str, ModuleType | None]


class _Later(ModuleType):
    """A module that is imported when one of its attributes is first read."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)  # the import system reads these attributes
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


class _Kind(type):
    """A stand-in for a class. Until the class's module is imported, ``isinstance`` returns False
    for this stand-in.
    """

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, getattr(sys.modules.get(cls.__module__), cls.__name__, ()))


def _package(name: str, *inner: str) -> _StandIns:
    """Returns a package and its modules, each after the package that contains it."""
    modules: _StandIns = {name: _Later(name)}
    for path in inner:
        home, _, last = f"{name}.{path}".rpartition(".")
        modules[f"{home}.{last}"] = _Later(f"{home}.{last}")
        setattr(modules[home], last, modules[f"{home}.{last}"])
    return modules


def _pandas() -> _StandIns:
    package = _Later("pandas")
    for name in ("DataFrame", "Series"):
        setattr(package, name, _Kind(name, (), {"__module__": "pandas"}))
    return {"pandas": package}


#: For each optional package, a function that makes its stand-ins.
_STAND_INS: Mapping[str, Callable[[], _StandIns]] = {
    "IPython": lambda: _package("IPython"),
    "jax": lambda: {"jax": None},
    "matplotlib": lambda: _package("matplotlib", "patches", "pyplot"),
    "pandas": _pandas,
    "scipy": lambda: _package("scipy", "signal", "io", "io.wavfile"),
}


def _without_tensorflow(module: ModuleType) -> None:
    """Until other code imports TensorFlow, make Keras believe that TensorFlow is missing. On JAX,
    Keras checks whether TensorFlow exists when it sets seeds and when it saves a model. This check
    would import TensorFlow, which takes seconds and 400 MB.
    """
    lazy = module.tensorflow
    is_imported = property(lambda self: self.name in sys.modules)
    lazy.__class__ = type("TensorFlow", (type(lazy),), {"available": is_imported})


class _Finder(MetaPathFinder):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in _OPTIONAL_IMPORTS and name != keras_internals.LAZY_MODULES:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            if name == keras_internals.LAZY_MODULES:
                execute(module)
                _without_tensorflow(module)
                return
            make_stand_ins = _STAND_INS[_OPTIONAL_IMPORTS[name]]
            with _stub_modules(make_stand_ins()):
                execute(module)

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


@contextmanager
def lean() -> Iterator[None]:
    """Inside this context, importing TensorFlow or Keras is faster and needs less memory,
    because optional packages such as pandas are not imported.
    """
    finder = _Finder()
    sys.meta_path.insert(0, finder)
    try:
        with gc_disabled():
            yield
    finally:
        sys.meta_path.remove(finder)


@contextmanager
def _stub_modules(modules: Mapping[str, ModuleType | None]) -> Iterator[None]:
    """Inside this context, these stand-ins replace packages that are installed but not imported
    yet.
    """
    placed = {
        name: module
        for name, module in modules.items()
        if name not in sys.modules and PathFinder.find_spec(name.partition(".")[0])
    }
    sys.modules.update(placed)  # type: ignore[arg-type]
    try:
        yield
    finally:
        for name, module in placed.items():
            if sys.modules.get(name, placed) is module:
                del sys.modules[name]
