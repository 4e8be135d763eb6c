"""Finds the experiment that a user names: a file, a task, or a built-in one, such as ``mnist``.

The built-in experiments are in fluffle/experiments, which links to the repository's folder
experiments.
"""

import logging
from collections.abc import Iterable, Mapping
from importlib.resources import files
from pathlib import Path
from typing import Any

from fluffle.base.errors import closest_name
from fluffle.base.toml_file import read_toml
from fluffle.config.experiment_file import apply_settings, experiment_of, read_document
from fluffle.config.task_defaults import Folders, add_task_defaults
from fluffle.plugins.user_code import is_custom, split_folder
from fluffle.schemas import Experiment, UserError

_log = logging.getLogger(__name__)


def built_in_experiments() -> dict[str, Path]:
    """Returns the experiments with a built-in task, by name. They run on every machine."""
    found = {}
    for path in sorted(Path(str(files("fluffle"))).glob("experiments/*.toml")):
        task = read_toml(path).get("task", {})
        if not is_custom(task.get("name", "")):
            found[path.stem] = path
    return found


def load_source(
    given: Path,
    settings: Iterable[str],
    environment: Mapping[str, str],
    folders: Folders | None = None,
) -> tuple[Experiment, Path]:
    """Read the experiment that a command names, as in ``read_source``. Returns the experiment, and
    the folder of its Python files.
    """
    document, code = changed_source(given, settings, environment)
    if folders is not None:
        keys = {setting.partition("=")[0].strip() for setting in settings}
        add_task_defaults(document, keys, code, folders)
    return experiment_of(document, code if given.is_file() else Path(), str(given)), code


def changed_source(
    given: Path, settings: Iterable[str], environment: Mapping[str, str]
) -> tuple[dict[str, Any], Path]:
    """Like ``read_source``, but the tables have the user's settings."""
    document, code = read_source(given)
    if split_folder(given):  # a task on the command line counts more than an environment variable
        settings = [f"task.name={given.name}", *settings]
    return apply_settings(document, settings, environment), code


def read_source(given: Path, here: Path = Path()) -> tuple[dict[str, Any], Path]:
    """Returns the tables of a file, of a built-in experiment or of ``FILE.py:Class``, and the
    folder of their Python files.

    here: the folder of the Python files if the experiment is built in.
    """
    if of_task := split_folder(given):
        return {"task": {"name": of_task[0]}}, of_task[1]
    path = experiment_file(given)
    return read_document(path), path.parent if path == given else here


def experiment_file(given: Path) -> Path:
    """Returns the experiment file that a user means. ``given`` is the file's path, the name of a
    built-in experiment, or its path in the documentation (``experiments/mnist.toml``).

    Raises: UserError if there is no such experiment. The error suggests the nearest name.
    """
    if given.suffix == ".py":
        raise UserError(
            f"{given} is a Python file, but an experiment is a TOML file. To run the class MyTask "
            f"in this file with default settings: fluffle run {given}:MyTask"
        )
    as_in_pages = given.suffix == ".toml" and given.parent in (Path(), Path("experiments"))
    if given.exists() or not (as_in_pages or given.parts == (given.stem,)):
        return given
    known = built_in_experiments()
    if as_in_pages:
        if given.stem in known:
            _log.info("There is no %s here. Using the built-in experiment of this name.", given)
        return known.get(given.stem, given)
    if given.name in known:
        return known[given.name]
    close = closest_name(given.name, known)
    meant = f"; did you mean {close}?" if close else ";"
    raise UserError(
        f"There is no file {given} and no built-in experiment of this name{meant} Built-in "
        f"experiments: {', '.join(known)}"
    )


def completions(incomplete: str) -> list[str]:
    """Completes a file's name in the shell: built-in experiments, and experiment files here."""
    here = (path.name for path in sorted(Path().glob("*.toml")))
    return [word for word in (*built_in_experiments(), *here) if word.startswith(incomplete)]
