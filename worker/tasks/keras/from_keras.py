"""``keras_task``: makes a task from a Keras model and the data of a script."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluffle.plugins.keras_2 import refuse_keras_2
from fluffle.schemas import UserError
from fluffle.schemas.other_names import advice_for_object, explains_arguments
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.batched_sources import are_batches, batches_to_arrays
from fluffle.worker.data.declared_classes import owners_among
from fluffle.worker.data.description import Description, with_description
from fluffle.worker.data.nested_arrays import map_structure, no_targets, targets_or_none
from fluffle.worker.data.pairing import names_in_training
from fluffle.worker.tasks.internals import TaskInternals
from fluffle.worker.tasks.keras.clone import copy_model
from fluffle.worker.tasks.keras.data import by_client, lacks_targets, part_of
from fluffle.worker.tasks.task import Task, check_no_share
from fluffle.worker.type_aliases import Leaf

if TYPE_CHECKING:
    import keras

#: A pair (x, y), or batches that Keras's ``fit`` accepts, such as a ``tf.data.Dataset``.
Pair = Any


@explains_arguments
def keras_task(
    model: keras.Model | Callable[[], keras.Model],
    train: Pair,
    test: Pair,
    *,
    validation: Pair = None,
    metrics: Sequence[Any] | Mapping[str, Any] | None = None,
    owners: Sequence[int] | NDArray[Any] | None = None,
    groups: Sequence[Any] | NDArray[Any] | None = None,
    class_weight: Mapping[Any, float] | None = None,
    sample_weight: Sequence[float] | NDArray[Any] | None = None,
) -> type[Task]:
    """Make a task from the Keras model and the data that you would pass to ``model.fit``.

    Args:
        model: A model, compiled or not, or a function that makes one. The run begins with the
            weights of the given model, and never changes this object. If a function makes the
            model, the run's seed determines the first weights.
        train: The examples of all clients: a pair (x, y), a ``tf.data.Dataset``, a ``PyDataset``, a
            PyTorch ``DataLoader``, or the result of a reader such as ``read_csv``. They are read
            into memory, and ``training.batch_size`` replaces their batch size. For a model without
            targets, pass x, (x, None) or batches of x. If your data are already divided among
            clients, pass a dict with a pair or batches for each client, or a list with batches for
            each, or give the reader ``client=``. The run then has these clients, unless you set
            ``partition`` or ``clients``.
        test: Other examples, on which no client trains, in one of the same forms. Clients in
            dicts are paired with those of ``train`` by name. If one side is a list, they are paired
            by position.
        validation: Examples that decide when the run stops and which version is the best one, such
            as a later period of a time series, in one of the same forms. Those of all clients are
            measured together. Default: ``task.validation`` holds out a share of ``train``.
        metrics: A list such as ``["accuracy", "f1"]``, as in ``Task``. Default: the ``metrics`` and
            ``weighted_metrics`` of ``compile``.
        owners: The owner of each training example (0, 1, 2, …), for ``partition="natural"``.
        groups: The patient, device or author of each training example. When validation examples are
            held out, all examples of a group stay together.
        class_weight, sample_weight: The weights of examples in the training loss, as for ``fit``.
            A class may also have its name as the key. No metric uses these weights.

    Returns:
        A subclass of ``Task``, for ``fl.run(task=…)``.

    Raises:
        UserError: If the model belongs to another framework, or the form of the data is unclear. If
            the model cannot be copied, the error comes later, in the run.

    Example:
        >>> import keras
        >>> import numpy as np
        >>> import fluffle as fl
        >>> x = np.random.default_rng(0).normal(size=(500, 4)).astype("float32")
        >>> y = (x[:, 0] > 0).astype("int32")
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
        >>> task = fl.keras_task(model, train=(x[:400], y[:400]), test=(x[400:], y[400:]))
        >>> fl.run(task=task, clients=4, versions=2, clock="virtual").status
        'finished'
    """
    _check_types(model, class_weight)
    check_no_share(validation)
    training = part_of(train, "dataset()")
    testing = part_of(test, "test()")
    _check_order(train, owners=owners, groups=groups, sample_weight=sample_weight)
    if lacks_targets(training.examples) and not (class_weight is None and sample_weight is None):
        raise UserError("train has no targets, so class_weight and sample_weight have no effect")
    own: dict[str, Any] = {}
    if training.owners is not None and testing.owners is not None:
        renamed = names_in_training(train, test)
        names = [renamed.get(name, name) for name in testing.clients]
        of_test = owners_among(training.clients, names, testing.owners)
        own["test_owners"] = lambda self: of_test
    if owners is None and training.owners is not None:
        owners = training.owners
        own["is_natural"] = True
    train = training.examples
    test = testing.examples

    def made(self: Task) -> keras.Model:
        import keras

        return copy_model(model) if isinstance(model, keras.Model) else model()

    own |= {
        # Error messages name the file of this module.
        "__module__": sys._getframe(2).f_globals.get("__name__"),  # 1 is the decorator
        "model": made,
        # The run stores the text of this function as its code.
        "make_model": staticmethod(model) if inspect.isfunction(model) else None,
        "dataset": lambda self: _preprocess_examples(self, model, train, "dataset()"),
        "test": lambda self: _preprocess_examples(self, model, test, "test()"),
        "metrics": metrics,
        "_fluffle": TaskInternals(groups=groups, lacks_targets=lacks_targets(train)),
        "class_weight": class_weight,
        "given_examples": {"dataset()": train, "test()": test},  # see ``pickling``
    }
    if validation is not None:
        held_out = own["given_examples"]["validation()"] = part_of(
            validation, "validation()"
        ).examples
        own["validation"] = lambda self: _preprocess_examples(self, model, held_out, "validation()")
    if owners is not None:
        own.setdefault("is_natural", False)
        own["owners"] = lambda self: np.asarray(owners)
        own["clients_of_data"] = len(np.unique(np.asarray(owners)))
    if sample_weight is not None:
        own["sample_weights"] = lambda self: np.asarray(sample_weight)
    return type("KerasTask", (Task,), own)


def _check_types(model: object, class_weight: object) -> None:
    refuse_keras_2(model)
    if not callable(model) or (hasattr(model, "state_dict") and not hasattr(model, "get_weights")):
        advice = (not callable(model) and advice_for_object(model)) or (
            "For other frameworks see docs/frameworks.md, or write a task with fluffle init "
            "--kind pytorch or sklearn."
        )
        raise UserError(
            "keras_task takes a Keras model or a function that makes one, not a "
            f"{type(model).__name__}. {advice}"
        )
    if not isinstance(class_weight, Mapping | None):
        raise UserError(
            f"class_weight={class_weight!r} must be a dict with the weight of each class, such as "
            "{0: 1.0, 1: 2.5}"
        )


def _check_order(train: Any, **by_order: object) -> None:
    """Check the arguments that have an entry for each example."""
    clients = by_client(train)
    if clients and by_order["owners"] is not None:
        raise UserError("train already has a part for each client. Remove owners=.")
    batches = next(filter(are_batches, [train, *clients.values()]), None)
    for name, each in by_order.items():
        if each is not None and batches is not None:
            raise UserError(
                f"{name}= has one entry for each example, but a {type(batches).__name__} has no "
                "fixed order of examples. Pass arrays instead."
            )


def _as_floatx(array: Leaf) -> Leaf:
    import keras

    is_float = isinstance(array, np.ndarray) and array.dtype.kind == "f"
    return array.astype(keras.config.floatx(), copy=False) if is_float else array


def _preprocess_examples(task: Task, model: Any, pair: Pair, part: str) -> Pair:
    """Returns the examples after the preprocessing that a KerasHub model does in ``fit``.

    Inputs without targets get Keras's dtype, as in ``fit``, because a loss uses them directly.
    Raises: UserError if the preprocessor returns weights for parts of an example.
    """
    import keras

    if lacks_targets(pair):
        pair = with_description(map_structure(_as_floatx, pair.x), pair.y, description_of(pair))
    if getattr(model, "preprocessor", None) is None or not hasattr(model, "preprocess_samples"):
        return pair
    if are_batches(pair):
        batches = pair
        pair = batches_to_arrays(batches, part, None if task.sorts_batches else lambda: batches)
    x, y, *others = pair
    prepared = model.preprocess_samples(x, targets_or_none(y), *others)
    x, y, weights = keras.utils.unpack_x_y_sample_weight(prepared)
    if weights is not None:
        raise UserError(
            f"the preprocessor of {type(model).__name__} gives each token a weight, which Fluffle "
            "does not support. Make the model with preprocessor=None, and cut the text yourself "
            "into blocks that have the same number of tokens."
        )
    x, y = keras.tree.map_structure(np.asarray, (x, no_targets(x) if y is None else y))
    own = Description() if others else description_of(pair)
    kept = Description(
        batchings=own.batchings, numberings=own.numberings, is_repeated=own.is_repeated
    )
    return with_description(x, y, kept)
