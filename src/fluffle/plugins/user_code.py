"""A class in a user's own Python file, named ``FILE.py:Class`` and loaded by its path.

The file becomes a module with a private name, so a user's ``worker.py`` does not replace
Fluffle's. The file's folder is last on the module path. The file can therefore import the other
files in its folder. If such a file has the same name as an installed module, Python imports the
installed module.

If the user's code starts processes with ``multiprocessing`` (spawn or forkserver), these processes
import the file by its private name. The private name begins with ``fluffle.plugins.user_code``, so
Python imports this module first. This module then reads the file's path from an environment
variable that lists all loaded files.
"""

import hashlib
import importlib.util
import inspect
import os
import re
import sys
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

from fluffle.base.errors import UserError, causes_of, describe, reraise_if_fatal
from fluffle.base.user_frames import OWN_MODULE
from fluffle.plugins.keras_2 import keras_2_hint

#: The prefix of names for classes that were defined in this process.
HERE = "python"
_here: dict[str, type] = {}
#: An earlier class that counts instead of the registered one of its name.
_earlier: ContextVar[type | None] = ContextVar("earlier", default=None)
#: When each loaded file was last changed.
_stamps: dict[Path, int] = {}
#: The folders that loading has added to the module path.
_added_folders: set[str] = set()
_NAME = re.compile(r"[^:]+:[^\W\d]\w*")
#: The environment variable with the files that this process or its parents have loaded.
_FILES = "FLUFFLE_OWN_FILES"
#: Makes this module a package that contains the users' files.
__path__: list[str] = []


def register_local_class(made: type) -> str:
    """Register a class that was defined in this process, for example in a notebook. Returns the
    name by which an experiment can refer to the class.

    If a class of the same name is already registered, for example because a notebook's cell runs
    again, the new class replaces the old one.
    """
    name = f"{HERE}:{made.__name__}"
    _here[name] = made
    return name


@contextmanager
def as_registered(earlier: type | None) -> Iterator[None]:
    """Inside this context and thread, a class has its name again, even if it was replaced."""
    token = _earlier.set(earlier)
    try:
        yield
    finally:
        _earlier.reset(token)


def earlier_class() -> type | None:
    """Returns the class of the surrounding ``as_registered``."""
    return _earlier.get()


def find_local_class(name: str, what: str) -> type | None:
    """Returns the class that ``register_local_class`` has registered under this name, or None if
    the name is not from ``register_local_class``.

    what: the kind of plug-in, such as "strategy", for the error's text. Raises: UserError if
    another process registered the class.
    """
    if (earlier := _earlier.get()) and name == f"{HERE}:{earlier.__name__}":
        return earlier
    if name in _here or not name.startswith(f"{HERE}:"):
        return _here.get(name)
    made = name.removeprefix(f"{HERE}:")
    raise UserError(
        f"the experiment's {what} {made} was defined in another Python process, the one that "
        "started the run. Fluffle does not send code between processes. Move the definition to a "
        f"file, for example my_file.py, and write my_file.py:{made} in the experiment. Or define "
        f"{made} in this process, too"
    )


def is_custom(name: str) -> bool:
    """Returns whether the name is a class in a file: ``my_file.py:My`` or ``my_file:My``."""
    return _NAME.fullmatch(name) is not None


def split_folder(place: str | Path) -> tuple[str, Path] | None:
    """Split ``tasks/mine.py:Mine`` into ``mine.py:Mine`` and its folder; None for other texts."""
    place = Path(place)
    return (place.name, place.parent) if is_custom(place.name) and not place.exists() else None


def locate_class(name: str, folder: Path) -> tuple[Path, str]:
    """Returns the file and the class that a name refers to. Relative paths begin at ``folder``."""
    file, _, found = name.rpartition(":")
    return (folder / (file if file.endswith(".py") else f"{file}.py")).resolve(), found


def file_of(made: type) -> Path:
    """Returns the file that defines a class, or the name of the notebook's cell."""
    nameless = made.__module__ == "abc"  # made with type(…), so it has no file
    if not nameless:
        with suppress(TypeError, OSError):  # defined in a notebook or an interpreter
            return Path(inspect.getfile(made))
    own = (member for member in vars(made).values() if inspect.isfunction(member))
    files = (
        one.__code__.co_filename for one in own if nameless or one.__module__ == made.__module__
    )
    return Path(next(files, f"<{made.__name__}>"))


def explain(error: BaseException, path: Path) -> str:
    """Returns the error of the code at ``path`` as one line, with the line number in the code."""
    frames = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in frames if Path(frame.filename) == path]
    if isinstance(error, SyntaxError):
        lines.append(error.lineno)
    where = f"{path.name}, line {lines[-1]}: " if lines else ""
    *_, cause = causes_of(error)
    # A library may wrap an error, as MONAI does for each transform.
    is_wrapped = type(error) is RuntimeError and cause is not error
    because = f", caused by {describe(cause, 300)}" if is_wrapped else ""
    text = describe(error, 500)
    if hint := keras_2_hint(text):
        text = f"{text.split('. ')[0].rstrip('.')}."  # Keras itself advises to install Keras 2
    return f"{where}{text}{because}{hint}"


def forget_changed() -> None:
    """If a loaded file has changed, load all files again at their next use.

    If a process makes several runs, call this function only between them, because a whole run must
    use the same code.
    """
    changed = {path for path in _stamps if _stamp(path) != _stamps[path]}
    if not changed:
        return
    # A module may have imported a changed module, so all of them are imported again.
    imported = _imported_modules()
    if not changed.isdisjoint(imported.values()):
        _forget_modules(imported)
    _forget_files()


def forget_all(folder: Path | None = None) -> None:
    """Load all files again at their next use, so that nothing is left of what they have read.

    folder: a folder whose modules must no longer be found, because other code follows.
    """
    _forget_modules(_imported_modules())
    if folder is not None and str(folder) in _added_folders:
        _added_folders.remove(str(folder))
        sys.path[:] = [entry for entry in sys.path if entry != str(folder)]
    _forget_files()


def _forget_modules(names: Iterable[str]) -> None:
    """Forget these modules, and their packages. A package without ``__init__.py`` has no file that
    could have been loaded, but it would keep the old modules as its attributes.
    """
    for name in names:
        sys.modules.pop(name, None)
        package = name.rpartition(".")[0]
        if package and getattr(sys.modules.get(package), "__file__", None) is None:
            _forget_modules([package])


def _forget_files() -> None:
    try:
        importlib.invalidate_caches()
    except RuntimeError:  # Python copies its dict of finders without a lock, while threads import
        importlib.invalidate_caches()
    load_module.cache_clear()
    bytes_of.cache_clear()
    _stamps.clear()


def _stamp(path: Path) -> int | None:
    return path.stat().st_mtime_ns if path.is_file() else None


def _imported_modules() -> dict[str, Path]:
    """Returns the file of each local module that a user's file has imported, by module name."""
    files = {str(path): path for path in _stamps}
    stems = {path.parent.name if path.stem == "__init__" else path.stem for path in _stamps}
    modules = {}
    # Another thread may import meanwhile, so go through a copy.
    for name in [name for name in [*sys.modules] if name.rpartition(".")[2] in stems]:
        file = os.path.realpath(getattr(sys.modules[name], "__file__", None) or name)
        if file in files:
            modules[name] = files[file]
    return modules


@cache
def bytes_of(path: Path) -> bytes:
    """Returns a user's file as this process uses it, even if the file is edited later. Raises:
    OSError.
    """
    _stamps.setdefault(path, path.stat().st_mtime_ns)
    return path.read_bytes()


@cache
def load_module(path: Path) -> ModuleType:
    """Execute the file at ``path`` once. Returns the file's module."""
    if not path.is_file():
        raise UserError(f"there is no file {path}")
    _stamps.setdefault(path, path.stat().st_mtime_ns)
    known = os.environ.get(_FILES, "").split(os.pathsep)
    if str(path) not in known:
        os.environ[_FILES] = os.pathsep.join([*filter(None, known), str(path)])
    name = _module_name(str(path))
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))
        _added_folders.add(str(path.parent))
    try:
        spec.loader.exec_module(module)
    except BaseException as error:
        del sys.modules[name]
        reraise_if_fatal(error)
        raise UserError(f"{path} cannot be loaded: {explain(error, path)}") from error
    return module


def _module_name(path: str) -> str:
    digest = hashlib.sha256(path.encode("utf-8", "surrogateescape")).hexdigest()
    return OWN_MODULE + digest[:16]


class _Finder:
    """Finds users' files by their private module names, in processes that have not loaded them."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        """Returns the import spec of a module from a user's file; None for other modules."""
        if not name.startswith(OWN_MODULE):
            return None
        for file in os.environ.get(_FILES, "").split(os.pathsep):
            if _module_name(file) == name:
                return importlib.util.spec_from_file_location(name, file)
        return None


sys.meta_path.append(_Finder)
