"""Completes an experiment with the clients and the defaults that follow from its task."""

import logging
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from pydantic import ValidationError

from fluffle.config.earlier import began_with_ten_clients, began_without_defaults, defaults_as_begun
from fluffle.plugins import user_code
from fluffle.plugins.code_files import files_of
from fluffle.schemas import Experiment, Plan, UserError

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
    if folders and _lacks_count_of_owners(document) and not began_with_ten_clients(folders.out):
        with suppress(UserError, ValidationError):  # the run's checks report it, with its place
            if owners := _count_owners(Experiment.model_validate(document), code, folders.data):
                document["task"]["clients"] = owners


def require_clients(experiment: Experiment) -> None:
    """Refuse a natural partition without a number, in a command that does not read the data."""
    if _lacks_count_of_owners(experiment.model_dump(exclude_unset=True)):
        raise UserError(
            "with partition.kind = 'natural', each owner in the data is a client, but this command "
            "does not read the data. Set task.clients to the number of owners."
        )


def _lacks_count_of_owners(document: dict[str, Any]) -> bool:
    task, partition = document.get("task"), document.get("partition")
    if not (isinstance(task, dict) and isinstance(partition, dict)) or "clients" in task:
        return False
    return partition.get("kind") == "natural" and user_code.is_custom(str(task.get("name")))


def _count_owners(experiment: Experiment, code: Path, data: str | Path | None) -> int:
    """A task's file is imported in another process, because no framework is set up here yet."""
    from fluffle.executors.factory import make_executor

    place = None if data is None else Path(data).resolve()
    if not experiment.task.clients or experiment.task.name.startswith(f"{user_code.HERE}:"):
        return experiment.task.clients and _owners_in(experiment, code, place)
    with make_executor(1) as executor:
        count: int = executor.submit(_owners_in, experiment, code, place).result()
    return count


def _owners_in(experiment: Experiment, code: Path, data: Path | None) -> int:
    from fluffle.worker.tasks.registry import DATA, load_task, users_code

    data = data or (Path(os.environ[DATA]) if DATA in os.environ else None)
    task = load_task(Plan.of(experiment, "delta", code=code, data=data), is_shared=False)
    with users_code(task):
        owners = task.owners()
    return 0 if owners is None else len(np.unique(np.asarray(owners)))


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
