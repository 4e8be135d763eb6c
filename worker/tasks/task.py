"""A task: a Keras model and the examples of every client."""

from __future__ import annotations

import inspect
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, cached_property, reduce
from numbers import Real
from operator import or_
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.base.global_random import ONE_AT_A_TIME
from fluffle.base.logs import WarnOnce
from fluffle.base.signatures import signature_of
from fluffle.plugins.user_code import is_custom
from fluffle.schemas import UserError
from fluffle.schemas.tables.task_and_partition import (
    PARTITIONS,
    VALIDATION,
    PartitionTable,
    TaskTable,
)
from fluffle.schemas.wire.field_types import is_site
from fluffle.worker.data.alignment import align_examples, description_of, has_names
from fluffle.worker.data.batched_sources import are_batches, batched, batches_to_arrays
from fluffle.worker.data.client_data import ClientData, per_example_array
from fluffle.worker.data.copies import originals_of
from fluffle.worker.data.declared_classes import names_of
from fluffle.worker.data.description import with_description
from fluffle.worker.data.description_diff import class_conflict
from fluffle.worker.data.folds import Fold
from fluffle.worker.data.groups import numbered_groups
from fluffle.worker.data.nested_arrays import (
    Examples,
    about_weights,
    count_examples,
    leaves,
    map_structure,
)
from fluffle.worker.data.pairing import warn_about_row_order
from fluffle.worker.data.partitions import (
    add_feature_noise,
    log_unused_owners,
    partition,
    partition_groups,
)
from fluffle.worker.data.reader_log import log_lines
from fluffle.worker.data.readings import ClassReadings, Readings, recorded_in
from fluffle.worker.data.spellings import are_numbers, category_indices
from fluffle.worker.data.splits import validation_examples
from fluffle.worker.data.stored_readings import split_rules
from fluffle.worker.datasets import Progress
from fluffle.worker.tasks.computed_once import computed_once
from fluffle.worker.tasks.error_text import quoted
from fluffle.worker.tasks.internals import TaskInternals
from fluffle.worker.tasks.usable_client import first_usable_client
from fluffle.worker.type_aliases import LossOrMetric, Nested

if TYPE_CHECKING:
    import keras
    import tensorflow as tf


log = logging.getLogger(__name__)
_warn = WarnOnce(log, in_scripts=True)


class Task(ABC):
    """The base class for a Keras model with its loss and its examples.

    A subclass defines ``model``, ``dataset`` and ``test``. All training threads of a process share
    one instance. Arrays keep their dtype, so if the model needs another one, cast each batch in
    ``preprocess``.

    In a simulation, Fluffle divides ``dataset()`` among the clients. A site runs the task on its
    own machine. It trains on all of ``dataset()``, and measures the global model and its own model
    on ``test()``.

    Attributes:
        loss: A Keras loss, by name or object.
        metrics: Keras metrics, by name or object, and metrics over all examples, such as "f1" or
            the result of ``over_all``. Default: the accuracy, if the loss is a cross-entropy.
        loss_weights: The weight of each output's loss, by name or in order, as in Keras's
            ``compile``.
        class_weight: The weight of each class in the training loss, by its number or its name, such
            as ``{0: 1.0, 1: 9.0}``. By default, all classes have the same weight.
        classes: The classes' names, in the order of their numbers, the same at every site. Labels
            that are names of classes become numbers. Labels of other classes are refused.
        columns: The names of the inputs' columns, in order. If ``dataset()`` returns a data frame,
            these columns are selected.
        data_dir: The folder or file of data: the value of ``--data``, or else the folder of the
            task's file. Fluffle sets this path after it has created the task.
        sorts_batches: Whether examples that come in batches, such as a ``tf.data.Dataset``, are put
            in an arbitrary order even if their own order is fixed.

    Example:
        >>> import numpy as np
        >>> import fluffle as fl
        >>> class Signs(fl.Task):
        ...     def model(self):
        ...         import keras
        ...         return keras.Sequential([keras.Input((1,)), keras.layers.Dense(2, "softmax")])
        ...     def dataset(self):
        ...         x = np.array([[-2.0], [-1.0], [1.0], [2.0]], np.float32)
        ...         return fl.Examples(x, (x[:, 0] > 0).astype(np.int32))
        ...     def test(self):
        ...         return self.dataset()
        >>> task = Signs(clients=2, partition=fl.Experiment().partition, seed=0)
        >>> task.client_indices("1").tolist()
        [2, 3]
    """

    loss: LossOrMetric = "sparse_categorical_crossentropy"
    metrics: Sequence[LossOrMetric] | None = None
    loss_weights: Any = None
    class_weight: Mapping[Any, float] | None = None
    classes: Sequence[str] | None = None
    columns: Sequence[str] | None = None
    data_dir: Path
    #: The folder with the file of the user's own partition, if the experiment names such a file.
    #: None: the folder that the environment variable ``FLUFFLE_TASK`` names.
    code_dir: Path | None = None
    #: The share of ``dataset()`` that is held out for validation, so that no client trains on it.
    #: Fluffle sets this share after it has created the task.
    validation_share: float = 0.0
    #: Whether the validation share is taken from ``dataset()``. False for tasks that choose their
    #: own examples for clients or for the evaluation.
    holds_out: ClassVar[bool] = True
    sorts_batches: bool = False
    _fluffle = TaskInternals()
    _fluffle_readings = ClassReadings()

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        cls._fluffle_readings = ClassReadings()

    def __init__(self, clients: int, partition: PartitionTable, seed: int) -> None:
        self.clients = clients
        self.partition = partition
        self.seed = seed

    @classmethod
    def of(cls, table: TaskTable, partition: PartitionTable, seed: int) -> Self:
        """Make the task that an experiment names. Tasks with their own parameters override this
        method.

        The task has the attributes clients, partition and seed before its ``__init__`` is
        called. A user's ``__init__`` may also take some or all of these attributes as arguments, by
        name. The entries of ``[task.parameters]`` are also passed by name. Raises: UserError if
        ``__init__`` needs an argument that is none of these.
        """
        task = cls.__new__(cls)
        task.clients = table.clients
        task.partition = partition
        task.seed = seed
        task._fluffle.columns = table.columns
        task._fluffle.fold = Fold.of(table)
        if table.columns and cls.classes is None:
            task.classes = next(one.categories for one in table.columns if one.role == "target")
        given = {"clients": table.clients, "partition": partition, "seed": seed}
        own = table.parameters or {}
        signature = signature_of(task.__init__)  # type: ignore[misc]
        kinds = {one.kind for one in signature.parameters.values()}
        any_name = inspect.Parameter.VAR_KEYWORD in kinds
        named = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
        names = [name for name, one in signature.parameters.items() if one.kind in named]
        for key in own:
            if key in given:
                raise UserError(
                    f"task.parameters.{key}: another key of the experiment already sets {key}. "
                    f"Remove {key} from [task.parameters]."
                )
            if key not in names and not any_name:
                known = ", ".join(name for name in names if name not in given) or "none"
                raise UserError(
                    f"task.parameters.{key}: {cls.__name__}.__init__ has no such argument. It "
                    f"has: {known}"
                )
        by_name = {key: value for key, value in given.items() if any_name or key in names} | own
        by_place = not own and inspect.Parameter.VAR_POSITIONAL in kinds
        try:
            bound = signature.bind(*given.values()) if by_place else signature.bind(**by_name)
        except TypeError as error:
            if own:
                raise UserError(
                    f"{cls.__name__}.__init__{signature} cannot be called with [task.parameters]: "
                    f"{error}"
                ) from None
            try:
                bound = signature.bind(*given.values())
            except TypeError:
                raise UserError(
                    f"{cls.__name__}.__init__{signature} needs more than clients, partition "
                    "and seed. Set the other arguments in [task.parameters]"
                ) from None
        task.__init__(*bound.args, **bound.kwargs)  # type: ignore[misc]
        return task

    @classmethod  # noqa: B027 a task may need nothing
    def prepare(cls, progress: Progress) -> None:
        """Fetch the data that the task needs. Fluffle calls this method once, before training."""

    @abstractmethod
    def model(self) -> keras.Model:
        """Returns a new, built model. The caller sets the random seed for the initial weights."""

    @abstractmethod
    def dataset(self) -> Examples:
        """Returns the training examples of all clients. The method may also return batches of
        examples, in any form that Keras's ``fit`` accepts.
        """

    @abstractmethod
    def test(self) -> Examples:
        """Returns the examples for evaluations of the model. No client trains on these
        examples.
        """

    def validation(self) -> Examples | None:
        """Returns the examples that decide when a run stops and which version is the best one.

        If this method returns None, Fluffle holds out a share of ``dataset()`` as validation
        examples. ``task.validation`` in the experiment sets this share.
        """
        return None

    def owners(self) -> NDArray[Any] | None:
        """Returns the owner of each example of ``dataset()``, as a number from 0 to N - 1. Returns
        None if the examples have no owners.

        In a partition of kind ``natural``, client k has the examples of owner k.
        """
        return None

    def test_owners(self) -> NDArray[Any] | None:
        """Returns the owner of each example of ``test()``, numbered as in ``owners``. Returns None
        if the examples have no owners.

        With partition kind ``natural``, ``evaluation.by_client`` measures client k on the test
        examples of owner k.
        """
        return None

    def sample_weights(self) -> NDArray[Any] | None:
        """Returns the weight of each example of ``dataset()`` in the training loss. If the result
        is None, all examples have the same weight.
        """
        return None

    def client_indices(self, client: str) -> NDArray[np.int32]:
        """Find a client's examples, as the experiment's partition divides them.

        Args:
            client: The number of a simulated client as a text, such as "0", or the name of a site.

        Returns:
            The indices of the client's examples in ``dataset()``. A site has all examples.

        Raises:
            ValueError: If there is no client with this number.
        """
        if is_site(client):
            return self._all
        if int(client) >= self.clients:
            raise ValueError(f"there is no client {client!r}. Clients are 0 to {self.clients - 1}.")
        return self._partition[int(client)]

    def preprocess(self, x: Nested) -> Nested:
        """Convert a batch of inputs for the model. This code is compiled into the training loop.

        Args:
            x: The batch's inputs, as tensors.

        Returns:
            The inputs in the form that the model needs.
        """
        return x

    @computed_once
    def decided_on(self) -> tuple[Literal["validation", "dataset"], NDArray[np.int32]] | None:
        """The examples that decide when a run stops and which version is the best one. The first
        value is the name of the method that returns these examples. The second value has their
        indices.

        None if the test examples decide.
        """
        found = self.validation()
        if found is not None:
            if self.validation_share not in (0, VALIDATION):
                _warn("task.validation has no effect, because the task has validation examples")
            count = count_examples(examples_of(self, "validation").y)
            return "validation", np.arange(count, dtype=np.int32)
        chosen = self._of_clients(self._held_out)
        return ("dataset", chosen) if len(chosen) else None

    def _of_clients(self, examples: NDArray[np.int32]) -> NDArray[np.int32]:
        """Returns the examples whose owners are clients. The model learns only from clients."""
        by_owner = self.partition.kind == "natural" or is_custom(self.partition.kind)
        owners = self.owners() if by_owner and self.clients and len(examples) else None
        if owners is None:
            return examples
        whose = np.asarray(owners)
        return examples[np.isin(whose[examples], whose[np.concatenate(self._partition)])]

    @computed_once
    def _held_out(self) -> NDArray[np.int32]:
        if not sets_aside(self):
            return np.zeros(0, np.int32)
        owners = self.owners() if self.partition.kind == "natural" else None
        training = _cached_examples(self, "dataset")
        about = description_of(training)
        if split_rules() < 4 or self._fluffle.deals_patients:
            about = replace(about, times=None)
        how = self.validation_share, self.seed, self._fluffle.stratify
        chosen = validation_examples(training.y, about, owners, *how)  # it also checks the owners
        # With DP-SGD, the side of a row must not depend on the values of other rows.
        keeps_copies_together = split_rules() > 2 and not self._fluffle.deals_patients
        originals = originals_in(self) if keeps_copies_together else None
        if originals is None:
            return chosen
        firsts = np.unique(originals)
        about = about if about.times is None else replace(about, times=about.times[firsts])
        y = map_structure(lambda array: np.asarray(array)[firsts], training.y)
        whose = np.zeros(len(originals), np.int8) if owners is None else np.asarray(owners)
        is_held = np.isin(originals, firsts[validation_examples(y, about, whose[firsts], *how)])
        needed = originals[~np.isin(whose, whose[~is_held])]  # each client must keep an example
        together: NDArray[np.int32] = self._all[is_held & ~np.isin(originals, needed)]
        # With very few different examples, none can be spared. The check of the data warns of this.
        return together if len(together) else chosen

    def _returned(self, part: str) -> Any:
        """Calls a method such as ``dataset``. Returns its examples as arrays or batches."""
        return getattr(self, part)()

    @cached_property
    def _read(self) -> dict[str, Examples]:
        read: dict[str, Examples] = vars(self).setdefault("_read", {})  # one for all threads
        return read

    @cached_property
    def _all(self) -> NDArray[np.int32]:
        return np.arange(count_examples(_cached_examples(self, "dataset").y), dtype=np.int32)

    @computed_once
    def _noisy(self) -> Nested:
        parts = [self.client_indices(str(client)) for client in range(self.clients)]
        return add_feature_noise(
            _cached_examples(self, "dataset").x, parts, self.partition.noise or 0.0, self.seed
        )

    @computed_once
    def _partition(self) -> list[NDArray[np.int32]]:
        y = _cached_examples(self, "dataset").y
        owners = self.owners()
        if self.partition.kind == "natural" and owners is not None:
            self._fluffle.fold.check_all_train(owners, self.clients)
            log_unused_owners(owners, self.clients)
        by_owner = self.partition.kind == "natural" or self.partition.kind not in PARTITIONS
        by_patient = self._fluffle.deals_patients and not by_owner
        if not (len(self._held_out) or by_patient):
            return partition(self.partition, y, self.clients, self.seed, owners, self.code_dir)
        rest = np.delete(self._all, self._held_out)
        y = map_structure(lambda array: np.asarray(array)[rest], y)
        owners = None if owners is None else np.asarray(owners)[rest]
        if by_patient:
            patients = patients_of(self)[rest]
            dealt = partition_groups(self.partition, y, self.clients, self.seed, patients)
        else:
            dealt = partition(self.partition, y, self.clients, self.seed, owners, self.code_dir)
        return [rest[part] for part in dealt]


class StreamedTask(Task):
    """A task whose training examples do not fit in memory. Each client reads its examples from a
    ``tf.data`` stream.

    Test examples are arrays, as in other tasks. The table ``[partition]`` has no effect, because
    ``stream`` chooses each client's examples.
    """

    @abstractmethod
    def stream(self, client: str, seed: int) -> tf.data.Dataset:
        """Read one epoch of a client's training examples.

        Fluffle makes the batches, and reads ahead. If the examples differ in length, it pads them
        with zeros. The same client and seed must always give the same examples.

        Args:
            client: The client's name. At a site, ignore it, and return all local examples.
            seed: The seed with which to shuffle the examples.

        Returns:
            A ``tf.data.Dataset`` of single examples (x, y). An element (x, y, weight) also sets the
            example's weight in the loss.
        """

    def examples(self, client: str) -> int | None:
        """Count a client's examples, so that the virtual clock knows how long a training takes.

        Args:
            client: The client's name.

        Returns:
            The number of examples in one epoch of the stream, or None if it is not known.
        """
        return None

    holds_out = False

    def dataset(self) -> Examples:
        """Returns the first examples of a stream, which show the shapes and types."""

        @cache
        def first_batch(client: str) -> list[Any]:
            return list(batched(self.stream(client, 0).take(2), 2).as_numpy_iterator())

        for batch in first_batch(first_usable_client(self.clients, first_batch)):
            return Examples(*batch[:2])
        return Examples(np.zeros(0), np.zeros(0))

    def client_indices(self, client: str) -> NDArray[np.int32]:
        """Returns an empty array, since a stream has no indices. Raises: ValueError."""
        if not is_site(client) and int(client) >= self.clients:
            raise ValueError(f"there is no client {client!r}. Clients are 0 to {self.clients - 1}.")
        return np.zeros(0, np.int32)


def check_no_share(validation: object) -> None:
    """Raises: UserError if ``keras_task`` or ``torch_task`` got a share in place of examples."""
    if isinstance(validation, Real):
        raise UserError(
            f"validation= takes examples. For a share of the training examples, give fl.run the "
            f"key task.validation, as in fl.run(…, validation={validation})."
        )


def is_built_in(task: Task) -> bool:
    """Returns whether the task comes with Fluffle."""
    return str(type(task).__module__).startswith(f"{__package__}.built_in.")


def sets_aside(task: Task) -> bool:
    """Returns whether the validation examples are a share of ``dataset()``."""
    known = task._fluffle
    if known.sets_aside is None:
        deals = type(task).client_indices is Task.client_indices and type(task).holds_out
        known.sets_aside = bool(task.validation_share and deals) and task.validation() is None
    return known.sets_aside


def originals_in(task: Task) -> NDArray[Any] | None:
    """Returns the first copy of each training example. None without copies, or if groups decide."""
    known = task._fluffle
    if not known.has_sought_copies:
        training = _cached_examples(task, "dataset")
        if not is_built_in(task) and description_of(training).groups is None:
            known.originals = originals_of(training)
        known.has_sought_copies = True
    return known.originals


def patients_of(task: Task) -> NDArray[np.int32]:
    """Returns the number of each training example's group, or else of its row."""
    groups = description_of(_cached_examples(task, "dataset")).groups
    return task._fluffle.rows(task) if groups is None else numbered_groups(groups)[1]


def _as_declared(task: Task, part: str, given: Examples) -> Examples:
    """Returns the examples with the task's classes and columns."""
    if part == "dataset" and (stated := task._fluffle.groups) is not None:
        stated = stated(task) if callable(stated) else stated
        groups = per_example_array(stated, count_examples(given.y), "groups")
        given = with_description(*given, replace(description_of(given), groups=groups))
    if not task.clients:  # a simulation compares all its data at once, before the run
        conflict = class_conflict(description_of(given).numberings, names_of(task.classes))
        if conflict:
            log.warning("%s", conflict.text)
    training = Examples(None, None)
    # Sites must declare their classes, and do not take them from the training data.
    if part != "dataset" and task.clients and has_names(given):
        training = _training(task, part)
    return align_examples(
        given, training, names_of(task.columns), names_of(task.classes), f"{part}()"
    )


def _training(task: Task, part: str) -> Examples:
    """Returns the training examples, with which the examples of this part are compared. If this
    process cannot read the training examples, the inputs and the targets are None.
    """
    try:
        return _cached_examples(task, "dataset")
    except Exception as error:  # whoever trains gets this error
        log.warning(
            "dataset() failed, so the classes and columns of %s() are not compared with the "
            "training data: %s",
            part,
            quoted(error),
        )
        return Examples(None, None)


def examples_of(task: Task, part: str) -> Examples:
    """Returns the examples of ``dataset()``, ``test()`` or ``validation()``, which may be a pair
    (x, y).

    If ``partition.noise`` is set, the training examples include this noise.

    part: the name of the method. Raises: UserError if the method did not return examples.
    """
    found = _cached_examples(task, part)
    has_noise = part == "dataset" and task.partition.noise
    return with_description(task._noisy, found.y, description_of(found)) if has_noise else found


def with_validation(task: Task, parts: Sequence[str]) -> Iterator[str]:
    """Yields the names of these parts, and before "test" that of the task's own validation
    examples. It looks for those only after the caller has checked the training examples.
    """
    for part in parts:
        if part == "test" and ("validation" in task._read or task.validation() is not None):
            yield "validation"
        yield part


def classes_of(task: Task) -> tuple[str, ...]:
    """Returns the names of the task's classes in order; () if they have none."""
    return names_of(task.classes) or description_of(_cached_examples(task, "test")).classes or ()


def readings_of(task: Task) -> Readings:
    """Returns the record of what the task's own code reads."""
    if task._fluffle.readings is None:
        task._fluffle.readings = task._fluffle_readings.for_task()
    return task._fluffle.readings


def read_for(task: Task) -> Readings:
    """Returns what the script, the task's file and the task have read for the task's examples."""
    own = readings_of(task)
    return reduce(or_, [*task._fluffle_readings.before, own])


def model_function(task: Task) -> str:
    """Returns what the user calls the code that makes the task's model."""
    made_by_us = type(task).model.__module__.startswith("fluffle.")
    return "the model's function" if made_by_us else "model()"


def positive_of(task: Task) -> int | None:
    """Returns the number of the class that ``task.positive`` names, if any."""
    positive = task._fluffle.positive
    if positive is None:
        return None
    classes = classes_of(task)
    if (place := category_indices([str(positive)], classes)[0]) is not None:
        return place
    if isinstance(positive, bool) and not classes:
        return int(positive)
    if str(positive).isdecimal() and not (classes and are_numbers(classes)):
        return int(positive)
    known = printable(", ".join(classes), 200) or "they have no names, so write a number"
    raise UserError(f"task.positive = {positive!r} is none of the classes: {known}")


def _cached_examples(task: Task, part: str) -> Examples:
    """Returns the examples, which are read only once, since a second reading may differ."""
    if part not in task._read:
        # A task may keep its split in a ``cached_property``, which each thread would compute.
        with ONE_AT_A_TIME:
            if part not in task._read:
                with recorded_in(readings_of(task)):
                    task._read[part] = _read_examples(task, part)
                log_lines(description_of(task._read[part]))
    return task._read[part]


def _read_examples(task: Task, part: str) -> Examples:
    found: Any = task._returned(part)
    if part == "dataset" and task._fluffle.columns and not task._fluffle.has_read_table:
        raise UserError(
            "the experiment has task.columns, but dataset() does not use them. Read the table with "
            "fluffle.StudyTable(self).read(), or remove task.columns."
        )
    if part == "dataset" and readings_of(task).window and not readings_of(task).has_used_window:
        raise UserError(
            "the experiment has task.window, but dataset() calls no split(), which applies it. "
            "Divide the data with split() in a method of the task, or remove task.window."
        )
    if part == "dataset":
        task._fluffle.fold.check_followed()
    if isinstance(found, ClientData):
        found = found.examples
    if isinstance(found, Examples) and not task._fluffle.opens_files:
        _check_files_are_read(found, part)
    if are_batches(found):
        _check_order(task, part, found)
        again = None if task.sorts_batches else getattr(task, part)
        found = batches_to_arrays(found, f"{part}()", again)
    if _is_train_test_pair(found):
        raise UserError(
            f"{part}() returned training and test examples. Return the training examples (x, y) "
            "from dataset(), and the test examples from test()."
        )
    pair = (found.x, found.y) if hasattr(found, "x") and hasattr(found, "y") else found
    if isinstance(pair, tuple) and len(pair) == 2:
        for array in (*leaves(pair[0]), *leaves(pair[1])):
            if hasattr(array, "toarray"):
                what = "a sparse matrix. Convert the matrix with .toarray()."
            elif np.ma.is_masked(array):
                what = (
                    "an array with masked values. Fill these values, for example with .filled(0)."
                )
            elif getattr(getattr(array, "dtype", None), "kind", "") == "c":
                what = "complex numbers. Convert them to real numbers, for example with np.abs."
            else:
                continue
            raise UserError(f"{part}() returned {what}")
        warn_about_row_order(pair[0], pair[1], f"{part}()")
        return _as_declared(task, part, found if isinstance(found, Examples) else Examples(*pair))
    kind = "nothing" if found is None else f"a {type(found).__name__}"
    of = f" of {len(found)}" if isinstance(found, tuple) else ""
    raise UserError(f"{part}() returned {kind}{of}. Return Examples(x, y).{about_weights(found)}")


def _check_files_are_read(examples: Examples, part: str) -> None:
    own = description_of(examples)
    has_no_inputs = getattr(examples.x, "shape", ())[1:] == (0,)
    if own.files is not None and (has_no_inputs or own.gives(examples.x)):
        raise UserError(
            f"the study has files, but {part}() returns only the table's other cells. Read the "
            "files of data.rows, and return dataclasses.replace(data, x=…, y=…)."
        )


def _check_order(task: Task, part: str, found: Any) -> None:
    """Check that examples without a fixed order have no owners or weights."""
    theirs = {"dataset": ("owners", "sample_weights"), "test": ("test_owners",)}
    for name in theirs.get(part, ()):
        if getattr(task, name)() is not None:
            raise UserError(
                f"{part}() returned a {type(found).__name__}, whose order may change, but "
                f"{name}() depends on the order. Return arrays from {part}(): Examples(x, y)."
            )


def _is_train_test_pair(found: object) -> bool:
    """Returns whether this is ((x, y), (x, y)), the format of ``keras.datasets``."""
    pairs = found if isinstance(found, tuple) and len(found) == 2 else ((),)
    if not all(isinstance(pair, tuple) and len(pair) == 2 for pair in pairs):
        return False
    try:
        (x, y), (test_x, test_y) = (map(len, pair) for pair in pairs)
    except TypeError:  # these are not arrays
        return False
    return bool(x == y != test_x == test_y)
