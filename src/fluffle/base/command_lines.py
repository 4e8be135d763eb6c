"""Writes command lines that people can paste into a shell."""

import json
import os
import shlex
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

#: With this variable, Compose says how its user starts Fluffle.
_IN_COMPOSE = "FLUFFLE_COMMAND"
#: A sweep's processes inherit this variable, which has the command that started the sweep.
_STARTED_BY = "_FLUFFLE_STARTED_BY"

_IN_PYTHON = ContextVar("in_python", default=False)


def shell_command(*words: str | Path) -> str:
    """Returns a command line that starts Fluffle with these arguments, for a user's shell."""
    return shlex.join([*_program(), *map(str, words)])


@contextmanager
def started_by(words: Iterable[str], is_sweep: bool = False) -> Iterator[None]:
    """Inside this context, runs can be continued with these arguments and ``--out``."""
    if _IN_COMPOSE not in os.environ:  # a command for a container is of no use outside
        line = f"cd {shlex.quote(os.getcwd())} && {shell_command(*words)}"
        os.environ[_STARTED_BY] = json.dumps([line, is_sweep])
    try:
        yield
    finally:
        os.environ.pop(_STARTED_BY, None)


def resume_command(folder: Path) -> str:
    """Returns the command line that continues the run in this absolute folder; "" if no command
    has started it.
    """
    line, is_sweep = json.loads(os.environ.get(_STARTED_BY, '["", false]'))
    if is_sweep:
        sweeps = [place for place in folder.parents if (place / "sweep.json").exists()]
        if not sweeps:
            return ""
        folder = sweeps[-1]
    return f"{line} --out {shlex.quote(str(folder))}" if line else ""


def install_command(extra: str) -> str:
    """Returns the command line that adds an extra to the installed Fluffle.

    Only this Python's pip finds Fluffle installed, and fetches just the extra's packages. Another
    pip would look for Fluffle on an index, where it is not published.
    """
    return shlex.join([sys.executable, "-m", "pip", "install", f"fluffle[{extra}]"])


def another_folder() -> str:
    """Returns what the user must choose to start a new run."""
    return "another folder with RUN=NAME" if os.environ.get(_IN_COMPOSE) else "another --out"


def _program() -> list[str]:
    if outside := os.environ.get(_IN_COMPOSE):
        return shlex.split(outside)
    started = sys.argv[0]
    if Path(started).name == "__main__.py":
        python = Path(sys.executable)
        found = shutil.which(python.name)
        return [python.name if found == str(python) else str(python), "-m", "fluffle"]
    if Path(started).name != "fluffle" or shutil.which("fluffle") == started:
        return ["fluffle"]  # another program has started this process, or the shell finds fluffle
    return [started]


@contextmanager
def called_from_python() -> Iterator[None]:
    """Inside this context, ``option`` names arguments, because the user has typed no command."""
    token = _IN_PYTHON.set(True)
    try:
        yield
    finally:
        _IN_PYTHON.reset(token)


def option(name: str) -> str:
    """Returns an option as the user writes it, such as ``--out`` or ``out=``."""
    return f"{name}=" if _IN_PYTHON.get() else f"--{name}"
