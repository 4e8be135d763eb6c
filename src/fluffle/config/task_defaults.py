"""Completes an experiment with the clients and the defaults that follow from its task."""

import logging
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from fluffle.config.earlier import began_without_defaults, defaults_as_begun
from fluffle.plugins import user_code
from fluffle.plugins.code_files import files_of
from fluffle.schemas import Experiment, UserError

_log = logging.getLogger(__name__)


class Folders(NamedTuple):
    """``--data`` and ``--out`` of a run or a sweep on this machine."""

    data: str | Path | None = None
    out: str | Path | None = None


def add_task_defaults(
    document: dict[str, Any], given: Collection[str], code: Path, folders: Folders | None
) -> None:
    """given: the keys that the user has set or removed beside the file.
    folders: None if this process does not train. It then imports no task's file.
    """
    task = document.get("task")
    name = str(task.get("name")) if isinstance(task, dict) else ""
    made: object = None
    if name.startswith(f"{user_code.HERE}:"):
        made = user_code.find_local_class(name, "task")
    elif folders and _names_language_task(name, code) and not began_without_defaults(folders.out):
        with suppress(UserError):  # the run's checks report it, with its place
            made = _settings_in_file(name, code, folders.data)
    _partition_by_owner(document, made)
    _add_defaults(document, given, made, folders.out if folders else None)


def require_learning_rate(experiment: Experiment, code: Path) -> None:
    """Refuse a language task without a rate, in a command that does not load the task's model."""
    training = experiment.training
    is_set = "learning_rate" in training.model_fields_set and training.learning_rate != "auto"
    if not is_set and _names_language_task(experiment.task.name, code):
        raise UserError(
            "the learning rate of a language_task depends on its model, which this command does "
            "not load. Set training.learning_rate, such as 0.001 with an adapter, or 0.00005 "
            "without one."
        )


def _names_language_task(name: str, code: Path) -> bool:
    """Other files must not be imported yet: they may import TensorFlow before it is set up."""
    return any(b"language_task" in content for content in files_of([name], code).values())


def _settings_in_file(name: str, code: Path, data: str | Path | None) -> object:
    from fluffle.worker.language.task import LanguageTask, settings_at
    from fluffle.worker.tasks.registry import DATA, task_class

    user_code.forget_changed()
    task = task_class(name, code)
    place = Path(data or os.environ.get(DATA) or user_code.file_of(task).parent)
    return settings_at(task, place.resolve()) if issubclass(task, LanguageTask) else None


def _partition_by_owner(document: dict[str, Any], made: object) -> None:
    """If the examples of the task have owners, make each owner a client of the run, unless
    the document sets the number of clients or another partition.
    """
    task = document.get("task")
    partition = document.get("partition") or {}
    if not isinstance(task, dict) or not isinstance(partition, dict):
        return
    is_natural = getattr(made, "is_natural", None)
    kind = partition.get("kind", "natural" if is_natural else None)
    if kind != "natural" and is_natural is False:
        _log.warning("owners= has no effect without partition='natural'")
    if "clients" in task:
        if is_natural and "kind" not in partition:
            _log.warning(
                "task.clients is set, so the examples are divided among that many clients. To keep "
                "the clients that your data define, set partition='natural'"
            )
        return
    if kind == "natural" and (clients := getattr(made, "clients_of_data", None)):
        task["clients"] = clients
        document["partition"] = {**partition, "kind": kind}


def _add_defaults(
    document: dict[str, Any], given: Collection[str], made: object, out: str | Path | None
) -> None:
    """Add the task's defaults, except for keys that the user has set or removed."""
    defaults = getattr(getattr(made, "_fluffle", None), "defaults", None)
    tables = (table for name, table in document.items() if name != "update")
    if defaults is None or not all(isinstance(table, dict) for table in tables):
        return
    values = defaults(document)
    if "experiment.versions" in values:  # only a language task chooses more than the batch size
        values |= defaults_as_begun(out)
    if "dp_sgd" in document:  # it draws its own batches
        values.pop("training.batch_size", None)
    for key, value in values.items():
        table, _, last = key.partition(".")
        if key not in given and last not in given:
            document.setdefault(table, {}).setdefault(last, value)
