"""For Python programs: reads an experiment from a file, a dict or an ``Experiment``, and changes
its settings.

An experiment can contain a class instead of the class's name. The class can be a task, strategy,
algorithm, partition or client step that this process defines, for example in a notebook.
"""

import copy
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from numbers import Real
from os import PathLike
from pathlib import Path
from typing import Any

from fluffle.base.errors import printable
from fluffle.base.logs import as_python_warnings
from fluffle.config.experiment_file import experiment_of, full_name, strategy_in, table_with
from fluffle.config.lookup import read_source
from fluffle.config.rate_function import add_rates, take_rate_function
from fluffle.config.task_defaults import Folders, add_task_defaults
from fluffle.plugins.user_code import HERE, register_local_class, split_folder
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.other_names import advice_for, advice_for_object, keys_for

Source = str | Path | Mapping[str, Any] | Experiment
#: If a table gets a single value, the value sets this key: task="mnist-mlp" sets task.name.
_MEANT = {"task": "name", "partition": "kind"}


@dataclass(frozen=True)
class ExperimentSource:
    """An experiment, and the folder of the files that it names."""

    experiment: Experiment
    code: Path

    @property
    def is_here(self) -> bool:
        """Whether the experiment has a class that only this process can load, as in a notebook."""
        return f'"{HERE}:' in self.experiment.model_dump_json()


def document_of(source: Source) -> tuple[dict[str, Any], Path]:
    """Returns the tables of an experiment, and the folder where the paths in these tables start.

    source: as for ``resolve``.
    """
    if isinstance(source, Experiment):
        return source.model_dump(mode="json", exclude_unset=True), Path()
    if isinstance(source, Mapping):
        document = copy.deepcopy(plain_value(source))
        for table, key in _MEANT.items():
            if isinstance(document.get(table), str):
                document[table] = {key: document[table]}
        return document, Path()
    if not isinstance(source, str | PathLike):
        raise UserError(_no_source(source))
    return read_source(Path(source), _script_folder())


def _script_folder() -> Path:
    """Returns the folder of the running script; in a notebook or a console the current folder."""
    script = getattr(sys.modules["__main__"], "__file__", None)
    return Path(script).parent if script else Path()


def _no_source(given: object) -> str:
    """Returns an error message for users who gave a task or a model as the source."""
    advice = advice_for_object(given)
    if isinstance(given, type) and not advice:
        name = given.__name__
        return f"{name} is a class, not an experiment. If the class is a task, pass task={name}."
    return (
        "An experiment is a file, a dict or an fl.Experiment, not an object of type "
        f"{type(given).__name__}. {advice or advice_for('model')}"
    )


def resolve(
    source: Source,
    overrides: Mapping[str, Any] | None = None,
    code: Path | None = None,
    folders: Folders | None = None,
) -> ExperimentSource:
    """Read a source and apply these settings; returns the experiment.

    overrides: values by TABLE.KEY, or by a key that only one table has. A value can be a class
        instead of its name. ``None`` removes the key. If the value is a dict for a whole table, the
        table's other keys stay unchanged.
    code: the folder of the experiment's Python files. Default: if the task's name contains a
    folder, as in ``tasks/mine.py:Mine``, then this folder; otherwise the experiment file's folder.
    For a built-in experiment, the default is the script's folder. For a dict, the default is the
    current folder.
    folders: as in ``add_task_defaults``.
    Raises: UserError, which names the key.
    """
    document, folder = document_of(source)
    where = "settings" if isinstance(source, Mapping | Experiment) else str(source)
    given = {str(key).replace("__", "."): value for key, value in (overrides or {}).items()}
    for key in given.keys() & {"validation", "task.validation"}:
        if not isinstance(given[key], Real | str | None):
            raise UserError(f"{key} takes a share, such as 0.1. {advice_for('validation_data')}")
    rate_function = take_rate_function(given)
    given = plain_value(given)
    # Set the strategy first, because it decides which other keys exist.
    for key in sorted(given, key=lambda key: key not in ("strategy", "aggregation.strategy")):
        _apply_override(document, key, given[key])
    if code is None and (isinstance(source, Mapping) or {"task", "task.name"} & {*given}):
        code = _from_its_folder(document)
    code = code or folder
    files = code if isinstance(source, Mapping) else folder
    with as_python_warnings():
        add_task_defaults(document, given, code, folders)
        if rate_function:
            add_rates(document["training"], rate_function, _versions_in(document))
        return ExperimentSource(experiment_of(document, files, where), code)


def _versions_in(document: Mapping[str, Any]) -> int:
    """If the key has a wrong value, the check of the experiment will refuse it."""
    table = document.get("experiment")
    versions = table.get("versions") if isinstance(table, Mapping) else None
    if isinstance(versions, int) and versions > 0:
        return versions
    return Experiment().experiment.versions


def _from_its_folder(document: dict[str, Any]) -> Path | None:
    """Shorten the task's name ``tasks/mine.py:Mine`` to ``mine.py:Mine``; returns ``tasks``."""
    task = document.get("task")
    name = task.get("name") if isinstance(task, dict) else None
    of_task = split_folder(name) if isinstance(name, str) and "/" in name else None
    if of_task is None:
        return None
    document["task"]["name"], folder = of_task
    return folder


def _apply_override(document: dict[str, Any], key: str, value: Any) -> None:
    if key in Experiment.model_fields:
        if value is None or isinstance(value, Mapping | list):
            document.setdefault(key, {})
            _merge(document, {key: value})
            return
        if key not in _MEANT:
            raise UserError(
                f"{key} is a table. Give a dict, {key}={{…}}, or set a single key of the table."
            )
        key = f"{key}.{_MEANT[key]}"
    keys, last = table_with(full_name(key, strategy_in(document), document), document)
    if value is None:
        keys.pop(last, None)
    else:
        keys[last] = value


def _merge(table: dict[str, Any], more: Mapping[str, Any]) -> None:
    for key, value in more.items():
        if isinstance(value, Mapping) and isinstance(table.get(key), dict):
            _merge(table[key], value)
        elif value is None:
            table.pop(key, None)
        else:
            table[key] = value


def plain_value(value: Any, key: str = "") -> Any:
    """Convert a value to what an experiment file can contain: NumPy's numbers to Python's, and
    classes to names that this process can load. key: the value's key, for errors.
    """
    word = key.rpartition(".")[2]
    is_plugin = word in ("task", "strategy", "optimizer")
    if isinstance(value, type) and not (is_plugin and advice_for_object(value)):
        return register_local_class(value)
    if isinstance(value, Mapping):
        return {str(name): plain_value(one, str(name)) for name, one in value.items()}
    if isinstance(value, list | tuple):
        return [plain_value(one, key) for one in value]
    if isinstance(value, Path):
        return str(value)
    if type(value).__module__ == "numpy" and hasattr(value, "tolist"):
        return value.tolist()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    advice = (advice_for(word) or advice_for_object(value)) or (
        "Give a number, a text, a list or a dict. Give a task, strategy or algorithm as a class, "
        "without calling it."
    )
    if word in ("model", "net"):  # the advice depends on the model's framework
        advice = advice_for_object(value) or advice
    if (keys := keys_for(word)) and not keys[0].endswith(f".{word}"):
        advice = f"Fluffle's key for {word} is {' or '.join(keys)}."
    if type(value).__name__ == "ReduceLROnPlateau":  # of PyTorch or Keras
        advice = "Fluffle's keys for it are aggregation.plateau_patience and plateau_factor."
    if callable(value) and word in ("learning_rate", "version_schedule"):
        advice = (
            "For any function of the version, pass fl.run the argument learning_rate=lambda "
            "version: …, which returns the rate. Otherwise, training.learning_rate is a number, "
            "and training.version_schedule or, over steps, training.local_schedule is a table."
        )
    raise UserError(
        f"A key of an experiment cannot have the value {printable(repr(value), 80)}. {advice}"
    )
