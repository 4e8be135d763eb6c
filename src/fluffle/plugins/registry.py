"""The registry of plug-ins: Fluffle's own, those of installed packages, and users' files.

A package offers a plug-in as an entry point. Each kind of plug-in has its own group of entry
points. A class in a file is a plug-in with the name ``FILE.py:Class``. Fluffle never sends code:
each process loads its plug-ins from its own machine. If a plug-in's name arrives in a message,
Fluffle searches for it only in the installed packages and in the folder ``FLUFFLE_TASK``.
"""

import inspect
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import Any, Literal

from fluffle.base.errors import UserError, closest_name, reraise_if_fatal
from fluffle.plugins import OWN, user_code
from fluffle.plugins.user_code import HERE, explain, is_custom, load_module, locate_class

#: The environment variable with the folder of an experiment's files.
FOLDER = "FLUFFLE_TASK"


def default_code_folder() -> Path:
    """Returns the usual folder of an experiment's code: ``FLUFFLE_TASK``, or the current one."""
    return Path(os.environ.get(FOLDER, ""))


@contextmanager
def preserve_env_var(variable: str) -> Iterator[None]:
    """At the end of this context, the environment variable gets back its earlier value."""
    before = os.environ.get(variable)
    try:
        yield
    finally:
        os.environ.pop(variable, None)
        if before is not None:
            os.environ[variable] = before


@dataclass(frozen=True)
class Registry:
    """Finds the plug-ins of one kind, such as all strategies."""

    #: What messages call a plug-in of this kind, with the article, such as "a strategy".
    noun: str
    #: The group of entry points in which packages offer plug-ins of this kind.
    group: str
    #: Where a user's file may be. beside: directly in the folder of the experiment's files. below:
    #: in this folder or its subfolders. anywhere: in any folder, which is safe only if messages
    #: from the network cannot name plug-ins of this kind.
    files: Literal["beside", "below", "anywhere"] = "below"
    #: The methods that a plug-in of this kind must have.
    methods: tuple[str, ...] = ()

    @property
    def what(self) -> str:
        """The name of this kind of plug-in without its article, for example "strategy"."""
        return self.noun.split(" ", 1)[1]

    @property
    def own(self) -> Mapping[str, Any]:
        """The plug-ins of this kind that come with Fluffle, by name. If a plug-in has its own keys
        in the experiment, the value is the table with these keys.
        """
        if self.group not in OWN:
            return {}
        module, _, name = OWN[self.group].partition(":")
        found: Mapping[str, Any] = getattr(import_module(module), name)
        return found

    def installed(self) -> list[str]:
        """Returns the names of the plug-ins in installed packages, without loading them."""
        return sorted(_entry_points(self.group))

    def names(self) -> list[str]:
        """Returns the names of Fluffle's own plug-ins and of those in installed packages."""
        return [*self.own, *self.installed()]

    def check_name(self, key: str, name: str) -> None:
        """Raises: ValueError if no plug-in has this name. The error's text suggests the most
        similar name that exists.
        """
        if is_custom(name) or name in (known := self.names()):
            return
        close = closest_name(name, known)
        raise ValueError(
            f"{key} = {name!r} is unknown: choose one of {', '.join(known)}, or a file, such as "
            "my_file.py:MyClass" + (f"; did you mean {close}?" if close else "")
        )

    def find(self, name: str, code: Path | None = None) -> Any | None:
        """Returns the plug-in with this name; None if there is none. Raises: UserError if the
        plug-in cannot be loaded.

        code: the folder of the experiment's files. Default: ``FLUFFLE_TASK``.
        """
        if (made := user_code.find_local_class(name, self.what)) is not None:
            return made
        if is_custom(name):
            return self._in_file(name, code)
        if (own := self.own.get(name)) is not None:
            return own
        found = _entry_points(self.group).get(name)
        if found is None:
            return None
        try:
            return found.load()
        except BaseException as error:
            reraise_if_fatal(error)
            said = explain(error, Path(found.value))
            raise UserError(f"{self.noun} {name} cannot be loaded: {said}") from error

    def load(self, name: str, code: Path | None = None) -> Any:
        """Returns the plug-in, like ``find``. Raises: UserError also if there is none."""
        found = self.find(name, code)
        if found is None:
            raise UserError(f"there is no {self.what} {name!r} on this machine")
        return found

    def make(
        self,
        name: str,
        parameters: Mapping[str, Any] | None = None,
        code: Path | None = None,
        *,
        base: type | None = None,
    ) -> Any:
        """Create an object of the plug-in class with this name. The class's ``__init__`` receives
        the keyword arguments.

        base: the class that ``fluffle`` offers for such plug-ins.
        """
        made = self.load(name, code)
        with explain_plugin_errors(f"cannot make {self.noun} {name}", made):
            one = made(**(parameters or {}))
        missing = [method for method in self.methods if not callable(getattr(one, method, None))]
        if missing:
            raise UserError(
                f"the {self.what} {name} has no {', '.join(missing)}: see docs/extending.md"
            )
        if base is not None and not isinstance(one, base):
            raise UserError(
                f"{name} is not a subclass of fluffle.{base.__name__}. docs/extending.md shows how "
                f"to write {self.noun}."
            )
        return one

    def _in_file(self, name: str, code: Path | None) -> Any:
        folder = os.environ.get(FOLDER) if code is None else code
        if not folder:
            give = f"give --task PATH/{name}, or " if self.what == "task" else ""
            raise UserError(
                f"the experiment's {self.what} is {name}, and Fluffle does not send code over the "
                f"network: {give}set {FOLDER} to the folder that contains the file"
            )
        root = Path(folder).resolve()
        path, wanted = locate_class(name, root)
        fits = {
            "beside": path.parent == root and "/" not in name,
            "below": path.is_relative_to(root),
            "anywhere": True,
        }
        if not fits[self.files]:
            deeper = " or in a subfolder" if self.files == "beside" else ""
            raise UserError(
                f"the {self.what} {name} lies outside {folder}{deeper}: move the file into that "
                "folder"
            )
        found = getattr(load_module(path), wanted, None)
        if found is None:
            raise UserError(f"{path} has no {wanted}")
        return found


def source_of(name: str) -> tuple[str, str]:
    """Returns the name of a plug-in and the place that defines it, for a message."""
    file, _, made = name.rpartition(":")
    return made, {HERE: "this process", "": "the installed package"}.get(file, file)


def call_plugin[T](what: str, made: Any, action: Callable[[], T]) -> T:
    """Calls ``action`` and returns its result. ``action`` uses a user's class, or an object of this
    class. An error in this class becomes a UserError that names the line in the class's file.
    """
    with explain_plugin_errors(f"the {what} failed", made):
        return action()


@contextmanager
def explain_plugin_errors(problem: str, made: Any) -> Iterator[None]:
    """Like ``call_plugin``, for a block. The text of the error begins with ``problem``."""
    try:
        yield
    except UserError:
        raise
    except BaseException as error:
        raise UserError(f"{problem}: {error_line(error, made)}") from error


def error_line(error: BaseException, made: Any) -> str:
    """Returns an error that a user's class (or an object of it) has raised, as one line with the
    place in the code.

    ``SystemExit`` counts as an error, too. Raises: KeyboardInterrupt after Ctrl-C.
    """
    kind = made if inspect.isclass(made) else type(made)
    return explain(reraise_if_fatal(error), user_code.file_of(kind))


@cache
def _entry_points(group: str) -> dict[str, EntryPoint]:
    return {found.name: found for found in entry_points(group=group)}


STRATEGY = Registry("a strategy", "fluffle.strategies", "anywhere")
TASK = Registry("a task", "fluffle.tasks", "beside")
DATA_SET = Registry("a data set", "fluffle.datasets")
PARTITION = Registry("a partition", "fluffle.partitions", methods=("split",))
UPDATE_STEP = Registry("a step", "fluffle.update_steps", methods=("spec", "apply", "restore"))
ALGORITHM = Registry("an algorithm", "fluffle.algorithms", "beside")
SELECTION = Registry("a selection", "fluffle.selections")
TRIGGER = Registry("a trigger", "fluffle.triggers")
MECHANISM = Registry("a mechanism", "fluffle.mechanisms", methods=("column",))
TRACKER = Registry("a tracker", "fluffle.trackers", "anywhere", ("open", "write", "close"))
