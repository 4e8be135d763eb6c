"""Imports TensorFlow and Keras without optional packages that training does not use.

TensorFlow and Keras import several optional packages if these are installed. For example, they
import JAX for a converter, Matplotlib for image galleries, pandas to recognise its tables, IPython
for notebooks, and SciPy for sound. These packages take a third of the import time, and 80 MB in
each process. So while TensorFlow and Keras are imported, stand-ins replace packages that are not
imported yet. The real package is imported when code first uses its stand-in. Trainings on JAX do
not import TensorFlow.

TensorFlow itself also has parts that training does not use, such as the interface of TensorFlow 1
and a copy of an old Keras. Stand-ins replace these parts, too.
"""

from __future__ import annotations

import functools
import gc
import importlib
import sys
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

#: A module in TensorFlow's own copy of an old Keras. ``tf.nn`` imports this whole copy, only to
#: offer these three classes, whose names there begin with "RNNCell".
_OLD_CELLS = "tensorflow.python.keras.layers.rnn_cell_wrapper_v2"
_WRAPPERS = ("DeviceWrapper", "DropoutWrapper", "ResidualWrapper")


class _Later(ModuleType):
    """A module that is imported when one of its attributes is first read."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)  # the import system reads these attributes
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


class _LaterWithOldKeras(_Later):
    """Like ``_Later``, but first imports TensorFlow's own copy of an old Keras."""

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("__"):
            importlib.import_module(_OLD_CELLS)
        return super().__getattr__(name)


class _Kind(type):
    """A stand-in for a class. Until the class's module is imported, ``isinstance`` returns False
    for this stand-in.
    """

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, getattr(sys.modules.get(cls.__module__), cls.__name__, ()))


def _package(name: str, *inner: str) -> dict[str, ModuleType | None]:
    """Returns a package and its modules, each after the package that contains it."""
    made: dict[str, ModuleType | None] = {name: _Later(name)}
    for path in inner:
        home, _, last = f"{name}.{path}".rpartition(".")
        made[f"{home}.{last}"] = _Later(f"{home}.{last}")
        setattr(made[home], last, made[f"{home}.{last}"])
    return made


def _matplotlib() -> dict[str, ModuleType | None]:
    return _package("matplotlib", "patches", "pyplot")


def _pandas() -> dict[str, ModuleType | None]:
    package = _Later("pandas")
    for name in ("DataFrame", "Series"):
        setattr(package, name, _Kind(name, (), {"__module__": "pandas"}))
    return {"pandas": package}


def _old_cells() -> dict[str, ModuleType | None]:
    module = _Later(_OLD_CELLS)
    vars(module).update(dict.fromkeys(_WRAPPERS))
    return {_OLD_CELLS: module}


#: For each module, stand-ins for the packages that it imports. None means that the module works
#: without the package.
_LOOKS_FOR: Mapping[str, Any] = {
    "keras.src.callbacks.orbax_checkpoint": lambda: {"jax": None},
    "keras.src.saving.file_editor": lambda: {"IPython": _Later("IPython")},
    "keras.src.trainers.data_adapters.array_slicing": _pandas,
    "keras.src.utils.audio_dataset_utils": lambda: _package("scipy", "signal", "io", "io.wavfile"),
    "keras.src.visualization.plot_bounding_box_gallery": _matplotlib,
    "keras.src.visualization.plot_image_gallery": _matplotlib,
    "tensorflow._api.v2.nn": _old_cells,
    "tensorflow.lite.python.util": lambda: {"jax": None},
}


#: Parts of TensorFlow's public interface that training does not use: ``tf.compat`` and so on.
#: ``tf.lite`` and ``tf.distribute.experimental`` cannot have stand-ins. They import TensorFlow's
#: folders ``lite`` and ``distribute``, which would then replace the public modules of these names.
_UNUSED = (
    "__internal__.distribute.combinations",
    "__internal__.distribute.multi_process_runner",
    "__internal__.feature_column",
    "__internal__.mixed_precision",
    "__internal__.saved_model",
    "__internal__.test",
    "__internal__.train",
    "compat",
    "debugging",
    "distribute.cluster_resolver",
    "distribute.coordinator",
    "experimental.dtensor",
    "experimental.numpy",
    "experimental.tensorrt",
    "feature_column",
    "quantization",
    "test",
    "tpu",
    "train",
)
#: ``tf.saved_model`` needs the old Keras to load the optimizers in old models.
_SAVED_MODEL = "tensorflow._api.v2.saved_model"


def _without_tensorflow(module: ModuleType) -> None:
    """Until other code imports TensorFlow, make Keras believe that TensorFlow is missing. On JAX,
    Keras checks whether TensorFlow exists when it sets seeds and when it saves a model. This check
    would import TensorFlow, which takes seconds and 400 MB.
    """
    lazy = module.tensorflow
    is_imported = property(lambda self: self.name in sys.modules)
    lazy.__class__ = type("TensorFlow", (type(lazy),), {"available": is_imported})


def _with_later_cells(module: ModuleType) -> None:
    """Make ``tf.nn`` import the old Keras only when code uses one of its classes."""
    names = {f"RNNCell{name}": name for name in _WRAPPERS}

    def imported(name: str) -> Any:
        if name not in names:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_OLD_CELLS), names[name])

    for name in names:
        vars(module).pop(name, None)
    vars(module)["__getattr__"] = imported


#: For each module, a function that changes the module after its import.
_CHANGES: Mapping[str, Callable[[ModuleType], None]] = {
    "keras.src.utils.module_utils": _without_tensorflow,
    "tensorflow._api.v2.nn": _with_later_cells,
}


class _Finder(MetaPathFinder):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        is_changed = name in _LOOKS_FOR or name in _CHANGES
        spec = PathFinder.find_spec(name, path, target) if is_changed else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            with _in_place(_LOOKS_FOR[name]() if name in _LOOKS_FOR else {}):
                execute(module)
            if name in _CHANGES:
                _CHANGES[name](module)

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


@contextmanager
def lean() -> Iterator[None]:
    """Inside this context, importing TensorFlow or Keras is faster and needs less memory,
    because optional packages such as pandas are not imported.
    """
    finder = _Finder()
    sys.meta_path.insert(0, finder)
    unused = {name: _Later(name) for name in (f"tensorflow._api.v2.{one}" for one in _UNUSED)}
    unused[_SAVED_MODEL] = _LaterWithOldKeras(_SAVED_MODEL)
    try:
        with _in_place(unused), _without_collections(), _compiled_once():
            yield
    finally:
        sys.meta_path.remove(finder)


@contextmanager
def _without_collections() -> Iterator[None]:
    """Inside this context, Python does not search for unreachable objects. An import makes a
    million objects and hardly any garbage, so each search would take long and find nothing.
    """
    was_on, freezes = gc.isenabled(), gc.get_freeze_count() > 0
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # later searches skip what was imported
        if not freezes:  # somebody's own objects may become unreachable later
            gc.unfreeze()
        if was_on:
            gc.enable()


@contextmanager
def _compiled_once() -> Iterator[None]:
    """Inside this context, Python compiles each type that is written as text only once. TensorFlow
    writes the same few names 20,000 times.
    """
    vars(typing).setdefault("compile", functools.cache(compile))
    try:
        yield
    finally:
        vars(typing).pop("compile", None)


@contextmanager
def _in_place(modules: Mapping[str, ModuleType | None]) -> Iterator[None]:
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
