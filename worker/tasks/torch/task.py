"""A task with a PyTorch model, which Fluffle's own loop trains.

This module imports PyTorch only inside methods, so every process can import it.
"""

from __future__ import annotations

import importlib.util
import inspect
import sys
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Literal, Self, get_args

import numpy as np
from numpy.typing import NDArray

from fluffle.base.command_lines import install_command
from fluffle.base.global_random import temporary_seed
from fluffle.plugins.code_files import GIVEN
from fluffle.schemas import UserError
from fluffle.schemas.other_names import advice_for_object, explains_arguments
from fluffle.schemas.tables.columns import has_files
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.described_arrays import named_owners
from fluffle.worker.tasks.internals import TaskInternals
from fluffle.worker.tasks.task import Task, check_no_share, examples_of
from fluffle.worker.tasks.torch.copies import copy_of
from fluffle.worker.tasks.torch.data import (
    LISTS_OF_CLIENTS,
    TorchExamples,
    clients_of,
    owners_as_in,
    part_of,
)
from fluffle.worker.tasks.torch.description import describe_model, is_module
from fluffle.worker.tasks.torch.labels import Place
from fluffle.worker.tasks.torch.loaders import check_agrees, unwrap_loaders
from fluffle.worker.type_aliases import Nested, Tensor

if TYPE_CHECKING:
    from torch import nn

#: A function of the model's outputs and the targets. Returns the mean over the batch.
Measure = Callable[[Any, Any], Tensor]
Precision = Literal["bfloat16", "float16"]
Outputs = Literal["classes", "class_probabilities", "tokens", "next_tokens", "logit", "probability"]
BatchWeight = Callable[[Any], Any] | Literal["examples", "sum"]
Collate = Callable[[list[Any]], Any]


@dataclass(frozen=True)
class Loading:
    """What a task says about its batches, outputs and files. ``torch_task`` explains the fields."""

    label: Place | None = None
    sampler: Any = None
    drop_last: bool = False
    test_collate: Collate | None = None
    batch_weight: BatchWeight | None = None
    outputs: Outputs | None = None
    ignore_index: int | None = None
    save: str | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.label, int | str | None):
            raise UserError(
                "label must be a position in an item, such as 1, or the name of a key or an "
                "attribute"
            )
        if not (self.test_collate is None or callable(self.test_collate)):
            raise UserError("test_collate must be a function, such as default_collate")
        if not (callable(self.batch_weight) or self.batch_weight in (None, "examples", "sum")):
            raise UserError(
                "batch_weight must be 'examples', 'sum', or a function that gets a batch and "
                "returns the number by which its loss divides"
            )
        if self.outputs not in (None, *get_args(Outputs)):
            raise UserError(f"outputs = {self.outputs!r} must be one of {get_args(Outputs)}")
        if not isinstance(self.ignore_index, int | np.integer | None):
            raise UserError(f"ignore_index = {self.ignore_index!r} must be a whole number")
        if self.save not in (None, "all", "trained"):
            raise UserError(f"save = {self.save!r} must be 'all' or 'trained'")


_PLAIN = Loading()


@dataclass(eq=False, repr=False)
class TorchInternals(TaskInternals):
    """What Fluffle knows about a ``TorchTask``."""

    loading: Loading = _PLAIN
    #: Whether the model was made before the run, so that the run's seed has not drawn its weights.
    has_module: bool = False
    #: The module of which ``torch_task`` gives each trainer a copy.
    module: Any = None
    #: The data whose collators ``torch_task`` has compared. Other processes get them only after
    #: calls that may have changed the first.
    compared: tuple[Any, ...] = ()

    def pins_frozen(self, task: Any) -> bool:
        """Returns whether ``model`` itself compares all frozen weights with a hash in the code."""
        return False

    def full_loading(self, task: Any) -> Loading:
        """Returns the arguments of the class, with those that follow from its data or its model."""
        return self.loading


class TorchTask(Task):
    """The base class for a PyTorch model and the examples of every client.

    A subclass defines ``model``, ``dataset`` and ``test``. Fluffle provides the training loop, so
    all keys of ``[training]``, all algorithms and ``[weights]`` apply.

    ``dataset()``, ``test()`` and ``validation()`` return a pair (x, y) of arrays or tensors, a
    ``Dataset``, a ``DataLoader``, a list of items, a data set of Hugging Face, or ``ClientData``.
    For the partition "natural", they may also return a dict with one of these for each client.

    Some options go into the class statement, as in ``class Scans(TorchTask, label="mask")``. They
    are ``label``, ``sampler``, ``drop_last``, ``test_collate``, ``batch_weight``, ``outputs`` and
    ``ignore_index``, which ``torch_task`` explains, and ``save``, which sets the default of
    ``training.save``. With ``groups=lambda self: self.patients``, a function returns the group of
    each training example, after ``dataset()`` was called.

    Attributes:
        loss: A function ``loss(outputs, y)``, such as ``nn.MSELoss()``. Default: the cross-entropy
            of logits.
        metrics: A list of metrics, or a dict of them by name. A metric is a name such as "auc", an
            object with ``update`` and ``compute``, the result of ``over_all``, or a function
            ``metric(outputs, y)`` that returns its mean over the batch. Default: the accuracy, if
            the targets are classes.
        mixed_precision: The dtype in which ``torch.autocast`` computes. With float16, the loss is
            scaled.
    """

    loss: Measure | None = None
    metrics: Mapping[str, Any] | Sequence[Any] | None = None  # type: ignore[assignment]
    mixed_precision: Precision | None = None
    _fluffle: TorchInternals = TorchInternals(opens_files=True)

    def __init_subclass__(cls, **arguments: Any) -> None:
        """These are no attributes, because a task may use names such as ``label`` for itself."""
        own = {name: arguments.pop(name) for name in vars(Loading()) if name in arguments}
        groups = arguments.pop("groups", None)
        super().__init_subclass__(**arguments)
        if inspect.isfunction(groups):
            cls._fluffle_groups = groups  # type: ignore[attr-defined]  # runs hash it by this name
        elif callable(groups):
            groups = partial(_without_task, groups)
        # Of several bases, one may state the groups, and another one the loading.
        stated = [base._fluffle for base in cls.__mro__ if issubclass(base, TorchTask)]
        if groups is None:
            groups = next((one.groups for one in stated if one.groups is not None), None)
        loading = next((one.loading for one in stated if one.loading is not _PLAIN), _PLAIN)
        if own:
            loading = replace(loading, **own)
        if groups is not cls._fluffle.groups or loading is not cls._fluffle.loading:
            cls._fluffle = replace(cls._fluffle, groups=groups, loading=loading)

    @classmethod
    def of(cls, table: TaskTable, partition: PartitionTable, seed: int) -> Self:
        """Make the task that an experiment names.

        The global random generators have the run's seed in ``__init__``, and while the data are
        read.

        Raises:
            UserError: If PyTorch is not installed.
        """
        check_torch()
        import torch  # noqa: F401  # so that its generator gets the seed

        with temporary_seed(seed):
            return super().of(table, partition, seed)

    @abstractmethod
    def model(self) -> nn.Module:
        """Returns a new model. The caller sets the random seed for the initial weights."""

    @abstractmethod
    def dataset(self) -> Any:
        """Returns the training examples of all clients."""

    @abstractmethod
    def test(self) -> Any:
        """Returns the examples for evaluations of the model. No client trains on them."""

    def collate(self, items: list[Any]) -> Any:
        """Returns a batch of a ``Dataset``'s items, like ``collate_fn`` of a ``DataLoader``."""
        from torch.utils.data import default_collate

        try:
            return default_collate(items)
        except RuntimeError as error:
            if "equal size" not in str(error):
                raise
            raise UserError(
                f"the examples differ in shape ({error}). Give them one size, or pad each batch "
                f"in collate().{LISTS_OF_CLIENTS if isinstance(items[0], list) else ''}"
            ) from error

    def augment(self, x: Nested) -> Nested:
        """Changes the inputs of a training batch at random, before ``preprocess``. Evaluations do
        not call this method.
        """
        return x

    def preprocess(self, x: Nested) -> Nested:
        """Converts the inputs of a batch, which are tensors, to the form that the model needs."""
        return x

    def step(self, model: nn.Module, batch: Any) -> Tensor | tuple[Tensor, Any]:
        """Compute the loss of a batch. Define this method only if it is not ``loss(model(x), y)``.

        Args:
            model: The model. ``model.training`` says whether this is a training or an evaluation.
            batch: The batch as a ``DataLoader`` would make it, on the model's device.

        Returns:
            The mean loss of the batch, or a pair of this loss and the outputs for the metrics.
        """
        raise NotImplementedError

    def owners(self) -> NDArray[Any] | None:
        """Returns the owner of each training example, if ``dataset()`` names its clients."""
        return loaded_part(self, "dataset").owners

    def test_owners(self) -> NDArray[Any] | None:
        """Returns the owner of each test example, if ``test()`` names its clients."""
        return owners_as_in(loaded_part(self, "dataset"), loaded_part(self, "test"))

    def _returned(self, part: str) -> Any:
        with temporary_seed(self.seed):
            if part not in self._parts:
                label = loading_of(self).label
                data = getattr(self, part)()
                compared = any(data is one for one in self._fluffle.compared)
                self._parts[part] = part_of(data, f"{part}()", label, compared)
        if has_files(self._fluffle.columns):
            _check_has_rows(self._parts[part], part)
        if self.partition.noise and part == "dataset" and self._parts[part].items is not None:
            raise UserError(
                "partition.noise changes arrays, but dataset() is a Dataset. Remove "
                "partition.noise, or return a pair (x, y)."
            )
        return self._parts[part].examples

    @cached_property
    def _parts(self) -> dict[str, TorchExamples]:
        return {}


def _without_task(function: Callable[[], Any], task: Task) -> Any:
    return function()


def _check_has_rows(part: TorchExamples, method: str) -> None:
    if part.items is None or description_of(part.examples).files is None:
        raise UserError(
            f"the study has files, so {method}() must return a data set with one item for each of "
            "the table's rows, as in Dataset(train.rows, transform) of MONAI, or its DataLoader. "
            "Do not copy, cut or shuffle this list: it tells Fluffle each item's patient. Your own "
            "class must keep it as self.data."
        )


def check_torch() -> None:
    """Raises: UserError if PyTorch is not installed."""
    if importlib.util.find_spec("torch") is None:
        raise UserError(
            f"a TorchTask needs PyTorch, which is not installed: {install_command('torch')}"
        )


def has_step(task: TorchTask) -> bool:
    """Returns whether the task computes its loss in its own ``step``."""
    return type(task).step is not TorchTask.step


def has_collate(task: TorchTask) -> bool:
    """Returns whether the task makes its batches in its own ``collate``."""
    return getattr(task.collate, "__func__", None) is not TorchTask.collate


def uses_training_step(task: TorchTask, model: nn.Module) -> bool:
    """Returns whether the model computes the loss in a method, as a LightningModule does."""
    has_method = callable(getattr(model, "training_step", None))
    return has_method and task.loss is None and not has_step(task)


def collate_of(task: TorchTask, part: str, training: bool) -> Collate | None:
    """Returns the user's function that makes these batches, if any."""
    from torch.utils.data import default_collate

    for_tests = None if training else loading_of(task).test_collate
    stated = for_tests or (task.collate if has_collate(task) else None)
    loader = loaded_part(task, part).loader
    if part == "dataset" and not training:  # held-out examples are treated like test examples
        with suppress(Exception):  # a site may have no test examples
            loader = loaded_part(task, "test").loader or loader
    elif loader and (training or for_tests):
        check_agrees(part, "test_collate" if for_tests else "collate", stated, loader.collate_fn)
    chosen = for_tests or (loader.collate_fn if loader else stated)
    return None if loader and chosen is default_collate else chosen


def loading_of(task: TorchTask) -> Loading:
    """Returns the arguments of the task's class."""
    return task._fluffle.full_loading(task)


def has_module(task: TorchTask) -> bool:
    """Returns whether ``torch_task`` got a module, and not a function that makes one."""
    return task._fluffle.has_module


def loaded_part(task: TorchTask, part: str) -> TorchExamples:
    """Returns what the method with this name has returned. The method is called only once."""
    if part not in task._parts:
        examples_of(task, part)
    return task._parts[part]


@explains_arguments
def torch_task(
    model: nn.Module | Callable[[], nn.Module],
    train: Any,
    test: Any,
    *,
    validation: Any = None,
    loss: Measure | None = None,
    metrics: Mapping[str, Any] | Sequence[Any] | None = None,
    step: Callable[[nn.Module, Any], Any] | None = None,
    augment: Callable[[Any], Any] | None = None,
    preprocess: Callable[[Any], Any] | None = None,
    collate: Collate | None = None,
    owners: Sequence[Any] | NDArray[Any] | None = None,
    groups: Sequence[Any] | NDArray[Any] | None = None,
    mixed_precision: Precision | None = None,
    label: int | str | None = None,
    sampler: Any = None,
    drop_last: bool = False,
    test_collate: Collate | None = None,
    batch_weight: BatchWeight | None = None,
    outputs: Outputs | None = None,
    ignore_index: int | None = None,
) -> type[TorchTask]:
    """Make a task from a PyTorch model and its data.

    Args:
        model: An ``nn.Module``, or a function or class that makes one. The run begins with the
            weights of the given module, and never changes this object. If a function or class makes
            the model, the run's seed determines the first weights.
        train: The examples of all clients: a pair (x, y) of arrays or tensors, a ``Dataset``, a
            ``DataLoader``, a list of items, a data set of Hugging Face, or ``ClientData``. From a
            ``DataLoader``, Fluffle also takes the batch size, ``collate``, ``sampler`` and
            ``drop_last``. If you pass a dict with examples for each client, the run has these
            clients, unless you set ``partition`` or ``clients``.
        test: Other examples, on which no client trains. Clients in dicts are paired with those of
            ``train`` by name. If one side is a list, they are paired by position.
        validation: Examples that decide when the run stops and which version is the best one, such
            as a later period of a time series, in one of the same forms. Those of all clients are
            measured together. Default: ``task.validation`` holds out a share of ``train``.
        loss: A function ``loss(outputs, y)``, such as ``nn.MSELoss()``. Default: the cross-entropy
            of logits.
        metrics: A list of metrics, or a dict of them by name. A metric is a name such as "auc", an
            object with ``update`` and ``compute``, the result of ``over_all``, or a function
            ``metric(outputs, y)`` that returns its mean over the batch. Default: the accuracy, if
            the targets are classes.
        step: A function ``step(model, batch)`` that computes the loss of a batch, if it is not
            ``loss(model(x), y)``. See ``TorchTask.step``.
        augment: A function that changes the inputs of each training batch at random, before
            ``preprocess``.
        preprocess: A function that converts the inputs of each batch for the model.
        collate: A function that makes a batch from a list of items, like ``collate_fn`` of a
            ``DataLoader``.
        owners: The owner of each training example, for ``partition="natural"``.
        groups: The patient, device or author of each training example. When validation examples are
            held out, all examples of a group stay together. ``[dp_sgd]`` protects each group.
        mixed_precision: The dtype in which ``torch.autocast`` computes. With float16, the loss is
            scaled.
        label: The position, key or attribute at which items and batches have their label.
        sampler: A ``Sampler`` over all training examples, or a function that makes one from
            ``train``. Of the examples that it draws, each client uses those that are its own.
        drop_last: Whether an epoch leaves out a last batch that is smaller than the others.
        test_collate: A function that replaces ``collate`` in evaluations.
        batch_weight: If your code computes the loss, this says how much each batch counts. Pass
            "examples" if the loss is a mean over the examples, and "sum" if it is a sum. Otherwise,
            pass a function that gets the batch and returns the number by which the loss divides.
        outputs: If your code computes the loss, this says what the model's outputs mean. "classes"
            are logits and "class_probabilities" are probabilities, both on axis 1. "tokens" and
            "next_tokens" are logits on the last axis. "logit" and "probability" mean one value for
            each yes-or-no label.
        ignore_index: The label that the accuracy and the named metrics leave out, such as that of
            padding.

    Returns:
        A subclass of ``TorchTask``, for ``fl.run(task=…)``.

    Raises:
        UserError: If the model belongs to another framework, or ``owners`` is not a flat list.

    Example:
        >>> import torch
        >>> import fluffle as fl
        >>> x = torch.randn(500, 4)
        >>> y = (x[:, 0] > 0).long()
        >>> model = torch.nn.Linear(4, 2)
        >>> task = fl.torch_task(model, train=(x[:400], y[:400]), test=(x[400:], y[400:]))
        >>> fl.run(task=task, clients=4, versions=2, clock="virtual", slots=1).status
        'finished'
    """
    if not callable(model) or hasattr(model, "get_weights"):
        advice = "" if callable(model) else advice_for_object(model)
        raise UserError(
            "torch_task takes an nn.Module or a function that makes one, not a "
            f"{type(model).__name__}. {advice or 'For a Keras model, use keras_task.'}"
        )

    if preprocess is not None and getattr(model, "applies_preprocess", False):
        raise UserError(
            "this model already applies a preprocess, so its inputs would be prepared twice. Give "
            "torch_task run.model_of(preprocess=False)."
        )

    if owners is not None and np.ndim(owners) != 1:
        raise UserError(
            "owners must have one value for each training example. For a column, pass its values, "
            "such as train['client']."
        )

    check_no_share(validation)

    def made(self: TorchTask) -> nn.Module:
        return copy_of(model) if is_module(model) else model()

    datasets, loader = unwrap_loaders(train, "dataset()")
    _, test_loader = unwrap_loaders(test, "test()")
    _, validation_loader = unwrap_loaders(validation, "validation()")
    loading = {
        "label": label,
        "sampler": sampler,
        "drop_last": drop_last,
        "test_collate": test_collate,
        "batch_weight": batch_weight,
        "outputs": outputs,
        "ignore_index": ignore_index,
    }
    functions: dict[str, Any] = {
        "loss": loss,
        "step": step,
        "augment": augment,
        "preprocess": preprocess,
        "collate": collate,
        # The run stores the text of functions as its code.
        "make_model": model if inspect.isfunction(model) else None,
        "make_sampler": sampler if inspect.isfunction(sampler) else None,
        "make_batch": loader.collate_fn if loader else None,
        "make_test_batch": test_loader.collate_fn if test_loader else test_collate,
        "make_validation_batch": validation_loader.collate_fn if validation_loader else None,
        "weigh_batch": batch_weight if callable(batch_weight) else None,
    }
    internals = replace(
        TorchTask._fluffle, has_module=is_module(model), compared=(train, test, validation)
    )
    internals.module = model if is_module(model) else None
    if loader:
        internals.defaults = lambda _: {"training.batch_size": loader.batch_size}
    own: dict[str, Any] = {
        # Error messages name the file of this module.
        "__module__": sys._getframe(2).f_globals.get("__name__"),  # 1 is the decorator
        "model": made,
        "dataset": lambda self: train,
        "test": lambda self: test,
        "metrics": metrics,
        "mixed_precision": mixed_precision,
        "_fluffle": internals,
        GIVEN: describe_model(
            model, loss, mixed_precision, loading | (loader._asdict() if loader else {})
        ),
    }
    own |= {name: staticmethod(given) for name, given in functions.items() if given is not None}
    if validation is not None:
        own["validation"] = lambda self: validation
    if owners is not None:
        names, numbers = np.unique(np.asarray(owners), return_inverse=True)
        numbers = named_owners(numbers, tuple(map(str, names)))
        own |= {"owners": lambda self: numbers, "test_owners": lambda self: None}
        own |= {"is_natural": False, "clients_of_data": len(names)}
    elif clients := clients_of(datasets):
        own |= {"is_natural": True, "clients_of_data": len(clients)}
    return type("TorchTask", (TorchTask,), own, groups=groups, **loading)
