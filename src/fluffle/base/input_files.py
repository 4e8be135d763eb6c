"""Knows which tables and weights this process has read, so that no command replaces them.

A task or a script may read its files with any library, so Python's audit event ``open`` tells us.
Files that only compiled code opens are not noticed.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

#: A command writes only files with certain endings, and these are also those of inputs.
_SUFFIXES = (".csv", ".json", ".jsonl", ".parquet", ".npz", ".keras", ".safetensors", ".toml")
#: A data set may have a file for each example.
_MAX_FILES = 10_000

#: Absolute paths, the oldest first.
_opened: dict[str, None] = {}
_given: set[str] = set()
_outputs: set[str] = set()
#: The files of any kind that were opened inside ``reading_for_task``.
_of_task: set[str] = set()
_IS_TASK = ContextVar("is_task", default=False)
_CODE = (".py", ".pyc", ".so")
_SYSTEM = (sys.prefix + os.sep, sys.base_prefix + "/lib", "/proc/", "/sys/", "/etc/", "/usr/share/")


def watch_reading() -> None:
    """From now on, remember the files that this process opens for reading."""
    sys.addaudithook(_on_event)


@contextmanager
def reading_for_task() -> Iterator[None]:
    """Inside this context, a task's own code reads its data."""
    token = _IS_TASK.set(True)
    try:
        yield
    finally:
        _IS_TASK.reset(token)


def take_task_files() -> list[Path]:
    """Returns the files with an ending that a task has read since the last call, except those of
    packages and of the system.
    """
    names = [_of_task.pop() for _ in range(len(_of_task))]
    files = (Path(name) for name in names if not (name.startswith(_SYSTEM) or "-packages/" in name))
    return [file for file in files if file.suffix not in ("", *_CODE) and file.is_file()]


def note_input(path: Path) -> None:
    """Remember a file or folder that the user has given to Fluffle, such as first weights."""
    _given.add(os.path.abspath(path))


def note_output(path: Path) -> None:
    """A script that looks at a result of Fluffle does not make it an input."""
    _outputs.add(os.path.abspath(path))


def given_inputs() -> list[Path]:
    """Returns all paths of ``note_input``."""
    return [*map(Path, sorted(_given))]


def opened_inputs(is_own: Callable[[Path], bool]) -> list[Path]:
    """Returns the files that this process has read. It forgets its outputs, the files of packages
    and those that are ``is_own``, because a sweep asks once for each of its runs.
    """
    for name in [*_opened]:
        if (
            name in _outputs
            or "-packages/" in name
            or not os.path.isfile(name)
            or is_own(Path(name))
        ):
            _opened.pop(name, None)
    return [*map(Path, [*_opened])]


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open":
        return
    try:
        name = os.fsdecode(arguments[0])
        if arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return
        if _IS_TASK.get() and len(_of_task) < _MAX_FILES:
            _of_task.add(os.path.abspath(name))
        if name.lower().endswith(_SUFFIXES):
            _opened[os.path.abspath(name)] = None
            if len(_opened) > _MAX_FILES:
                del _opened[next(iter(_opened))]
    except Exception:  # an error here would fail the caller's open(), as of a descriptor
        return
