"""Finds a task by its name. The task comes with Fluffle, or is in the user's own file.

An experiment names a class in a file ``FILE.py:Class``. Each process looks for this file in the
folder that its environment variable ``FLUFFLE_TASK`` names. The local user can replace the
experiment's task with ``--task PATH/FILE.py:Class``.

If a plan arrives in a message, the task must be the one that its run names (``task_hash_check``).
Each such run gets a task of its own, which reads the data again.
"""

import inspect
import logging
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import lru_cache
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

import numpy as np

from fluffle.base.errors import closest_name
from fluffle.plugins import user_code
from fluffle.plugins.registry import (
    FOLDER,
    TASK,
    explain_plugin_errors,
    preserve_env_var,
    source_of,
)
from fluffle.plugins.task_hash import is_in_file, task_files
from fluffle.schemas import Plan, UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.task_and_partition import NO_TASK, PartitionTable, TaskTable
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.worker.data.folds import Fold
from fluffle.worker.data.nested_arrays import Examples, are_continuous
from fluffle.worker.data.reader_log import log_lines
from fluffle.worker.data.reading_context import assessed_client, reading_context
from fluffle.worker.data.readings import Readings, recorded_in
from fluffle.worker.data.stored_readings import rules_in_use
from fluffle.worker.datasets import Progress
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.built_in import keras_tasks
from fluffle.worker.tasks.built_in.synthetic import SyntheticLr
from fluffle.worker.tasks.built_in.torch_tasks import TORCH_TASKS
from fluffle.worker.tasks.earlier import keep_order_of_batches
from fluffle.worker.tasks.task import StreamedTask, Task, classes_of, examples_of, readings_of
from fluffle.worker.tasks.task_hash_check import check_same_task, warn_if_named_otherwise

#: Fluffle's own tasks, by name.
TASKS: Mapping[str, type[Task]] = MappingProxyType(
    {
        "mnist-mlp": keras_tasks.MnistMlp,
        "mnist-cnn": keras_tasks.MnistCnn,
        "mnist-lr": keras_tasks.MnistLr,
        "fashion-mlp": keras_tasks.FashionMlp,
        "fashion-cnn": keras_tasks.FashionCnn,
        "digits-lr": keras_tasks.DigitsLr,
        "cifar-cnn": keras_tasks.CifarCnn,
        "synthetic-lr": SyntheticLr,
        "shakespeare-gru": keras_tasks.ShakespeareGru,
        "wearables-cnn": keras_tasks.WearablesCnn,
        "heart-lr": keras_tasks.HeartLr,
        **TORCH_TASKS,
    }
)


#: The environment variable in which ``fluffle run --workers`` passes on the value of ``--data``.
DATA = "FLUFFLE_TASK_DATA"
_log = logging.getLogger(__name__)
#: The largest number of labels that a log message lists.
_MAX_LABELS = 20
_LOCK = threading.Lock()


class LocalTask(NamedTuple):
    """What the user of this process has chosen, until the next call of ``set_local_task``."""

    #: ``--task``, which replaces the task that a plan names.
    task: str | None = None
    data: Path | None = None
    #: How a site's data become the columns that a run declares.
    mapping: TableMapping | None = None


_local = LocalTask()
#: Whether a run has used the users' modules since ``set_local_task`` or ``unload_tasks``.
_has_served = False


def set_local_task(
    task: str | None = None, data: Path | None = None, mapping: TableMapping | None = None
) -> None:
    """Set the ``LocalTask`` of this process.

    The call affects only tasks that are loaded later. If ``data`` is None, the environment variable
    ``FLUFFLE_TASK_DATA`` names the file or folder of the data. By default, the data are in the
    folder of the task's file.
    Raises: UserError if the task or the data does not exist.
    """
    global _local, _has_served
    if data is None and (place := os.environ.get(DATA)):
        data = Path(place)
    if task is not None:
        task_files(task, user_code.locate_class(task, Path())[0])  # the bytes that are loaded now
        class_in_file(task)
    if data is not None and not data.exists():
        raise UserError(f"there is no data at {data}")
    chosen = LocalTask(task, data, mapping)
    with _LOCK:
        if _local != chosen:  # all runs of a sweep share one task if nothing changes here
            _load.cache_clear()
        _local = chosen
        _has_served = False


def unload_tasks() -> None:
    """Drop all loaded tasks with their code and their data. Call this only between runs."""
    global _has_served
    with _LOCK:
        _load.cache_clear()
        _class_in_run.cache_clear()
        folder = user_code.locate_class(_local.task, Path())[0].parent if _local.task else None
        user_code.forget_all(folder)
        _has_served = False


@contextmanager
def data_at(place: Path | None) -> Iterator[None]:
    """Inside this context, a task from a file reads its data from ``place``, also in worker
    processes. The task reads the data again, because they may have changed.

    place: a file or folder. None: as in ``set_local_task``. Raises: UserError if the place does not
    exist.
    """
    global _local
    before = _local
    with preserve_env_var(DATA):
        if place is not None:
            os.environ[DATA] = str(place.resolve())
        set_local_task()
        _load.cache_clear()
        try:
            yield
        finally:
            _local = before


def get_local_task() -> LocalTask:
    """Returns what ``set_local_task`` has set."""
    return _local


def given_data() -> Path | None:
    """Returns the absolute path of this process's ``--data``; None without this option."""
    return _local.data and _local.data.resolve()


def prepare(name: str, progress: Progress, code: Path | None = None) -> None:
    """Fetch the data that a task needs, before the training starts. code: the folder of the
    experiment's files.
    """
    task_class(name, code).prepare(progress)


def open_data(plan: Plan) -> Task:
    """Load a site's task, which must come from a file, and read its data."""
    if _local.task is None and not user_code.is_custom(plan.task.name):
        why = f"the task of this run, {plan.task.name}, has its own data"
        raise UserError(
            f"{'this run has no task' if plan.task.is_absent else why}, but a site must train on "
            "the site's data. Start the site with a task file: --task FILE.py:Class"
        )
    with reading_context(among_sites=True):
        task = load_task(plan)
        if plan.task.columns or plan.task.folds or plan.task.window:  # a task may ignore them
            with users_code(task):
                examples_of(task, "dataset")
        if isinstance(task, ArrayTask):  # an ArrayTask reads its data itself
            return task
        with users_code(task):
            here = examples_of(task, "dataset")
            examples_of(task, "test")
    _log_classes(task, here)
    return task


def _log_classes(task: Task, here: Examples) -> None:
    """Log the classes of a site's data, so that the user notices missing or other classes."""
    y = here.y
    if task.loss != "sparse_categorical_crossentropy" or getattr(y, "ndim", 0) != 1:
        return
    if are_continuous(np.asarray(y)):  # a compiled model has its own loss
        return
    classes = classes_of(task)
    there = np.unique(y)
    if not classes:
        _log.warning(
            "the labels in this site's data are %s. Write classes = [...] in the task, with the "
            "names of the classes in the order of these numbers. Then each number means the same "
            "class at every site.",
            ", ".join(map(str, there[:_MAX_LABELS])),
        )
    elif missing := [name for number, name in enumerate(classes) if number not in there]:
        _log.info(
            "this site's data have no example of the classes %s", ", ".join(missing[:_MAX_LABELS])
        )


def load_task(plan: Plan, is_shared: bool = True) -> Task:
    """Returns the plan's task.

    is_shared: whether it is the one that all trainers of this process share, or a new one.
    """
    with _LOCK:
        name = plan.task.name
        local = local_task(name)
        if plan.run is None or local is None:
            kind = task_class(name, plan.code)
        else:
            kind = _class_in_run(name, plan.run, local)
        data = _local.data or plan.data
        rules = rules_in_use(), None if kind in TASKS.values() else plan.run, assessed_client()
        load = _load if is_shared else _load.__wrapped__
        table = plan.task
        if table.columns and plan.residents:  # among sites, nobody scales by an own table
            table = table.with_columns(column.completed() for column in table.columns)
        return load(
            kind, table, plan.partition, plan.task_seed, plan.code, data, rules, plan.deals_patients
        )


def local_task(name: str) -> str | None:
    """Returns the file and the class with which this process trains a received plan's task, as
    ``PATH/FILE.py:Class``. None if it has no such file.
    """
    folder = os.environ.get(FOLDER)
    if _local.task is None and folder and is_in_file(name) and "/" not in name:
        return os.path.join(folder, name)
    return _local.task


@lru_cache(maxsize=64)
def _class_in_run(name: str, run: RunTask, local: str) -> type[Task]:
    """Returns the class that serves a whole run, even if its file is edited."""
    global _has_served
    if _has_served:
        user_code.forget_all()  # a module may keep the data that it has read
    else:
        user_code.forget_changed()
    check_same_task(name, run, local)
    warn_if_named_otherwise(name, run, local)
    kind = task_class(name)
    _has_served = True
    return kind


@lru_cache(maxsize=2)
def _load(
    kind: type[Task],
    table: TaskTable,
    partition: PartitionTable,
    seed: int,
    code: Path | None,
    data: Path | None,
    rules: tuple[str, RunTask | None, str | None],
    deals_patients: bool,
) -> Task:
    """rules: only for the cache, because a task keeps the data that it has read by these rules,
    for this run and this assessed client.
    """
    if table.parameters and kind in TASKS.values():
        raise UserError(
            f"[task.parameters] needs a task of your own, but {table.name} comes with Fluffle"
        )
    if partition.noise and issubclass(kind, ArrayTask | StreamedTask):
        raise UserError(
            f"partition.noise changes the arrays that dataset() returns, but {table.name} reads "
            "its training data itself. Remove partition.noise."
        )
    readings = kind._fluffle_readings.for_task()
    readings.window, readings.learnt_values = table.window, table.learnt_values
    with users_code(kind), recorded_in(readings):
        task = kind.of(table, partition, seed)
    task._fluffle.readings = readings
    if task._fluffle.fold == Fold():  # a class may have its own ``of``
        task._fluffle.fold = Fold.of(table)
    if issubclass(kind, ArrayTask):  # an ArrayTask's arrays may have no known file
        log_lines()
    task.validation_share = table.validation or 0.0
    task._fluffle.stratify = table.stratify
    task._fluffle.deals_patients = deals_patients
    task._fluffle.mapping = _local.mapping
    task._fluffle.positive = table.positive
    file = user_code.file_of(kind)
    task.data_dir = data or (file.parent if file.exists() else Path.cwd())
    task.code_dir = code
    keep_order_of_batches(task)
    return task


def task_class(name: str, code: Path | None = None) -> type[Task]:
    """Returns the class of a task, without creating the task."""
    if _local.task is not None:
        return class_in_file(_local.task)
    with recorded_in(Readings()):  # what a file reads when it is imported belongs to its classes
        found = TASK.find(name, code)
    if found is None:
        check_name(name)
    return _check_task_class(found, *source_of(name))


def class_in_file(place: str) -> type[Task]:
    """Returns the task class that ``PATH/FILE.py:Class`` names."""
    file, colon, name = place.rpartition(":")
    if not colon or not file.endswith(".py"):
        raise UserError(f"the task {place} must have the form my_task.py:MyTask")
    path = Path(file).resolve()
    with recorded_in(Readings()):
        found = TASK.load(f"{path.name}:{name}", path.parent)
    return _check_task_class(found, name, str(path))


def _check_task_class(found: object, name: str, where: str) -> type[Task]:
    """Returns this class. Raises: UserError if it is not a task, or lacks a method."""
    if not (isinstance(found, type) and issubclass(found, Task)):
        raise UserError(f"{where} has no class {name} that inherits from fluffle.Task")
    if inspect.isabstract(found):
        missing = ", ".join(sorted(found.__abstractmethods__))
        raise UserError(f"{name} in {where} lacks {missing}. See fluffle.Task.")
    return found


def check_name(name: str) -> None:
    """Raises: UserError if there is no such task. Does not check the name of a user's own class."""
    if name == NO_TASK:
        raise UserError(
            "this run has no task, because its sites have their own code. Lead it with fluffle "
            "aggregator, and get its weights with fluffle export, or with run.weights()."
        )
    known = sorted(TASK.names())
    if user_code.is_custom(name) or name in known:
        return
    close = closest_name(name, known)
    raise UserError(
        f"there is no task {name!r}: use one of {', '.join(known)}, or a file of your "
        "own, as my_task.py:MyTask" + (f". Did you mean {close}?" if close else "")
    )


@contextmanager
def users_code(task: Task | type[Task]) -> Iterator[None]:
    """Inside this context, an error becomes a UserError that names its place in the task's code,
    and what is read belongs to the task.
    """
    kind = task if isinstance(task, type) else type(task)
    try:
        with (
            nullcontext()
            if kind in TASKS.values()
            else explain_plugin_errors("the task failed", kind),
            nullcontext() if isinstance(task, type) else recorded_in(readings_of(task)),
        ):
            yield
    except UserError as error:
        if "units=0" not in str(error):
            raise
        raise UserError(
            f"{error}. The target was read as numbers, so data.classes is empty. If the model "
            "takes its number of units from data.classes, name the classes when you read the data, "
            "for example with classes=[0, 1]."
        ) from error
