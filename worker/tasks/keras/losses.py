"""Compiles a model with its task's loss and metrics, which are Keras objects or their names."""

from __future__ import annotations

import copy
import inspect
import re
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from fluffle.base.errors import closest_name
from fluffle.base.signatures import signature_of
from fluffle.plugins.keras_2 import refuse_keras_2
from fluffle.schemas import UserError
from fluffle.schemas.metrics.criterion import NAMED
from fluffle.worker.keras_internals import compiled_with, loss_argument, wrapper_maker
from fluffle.worker.metrics.kinds import by_name, is_over_all
from fluffle.worker.metrics.other_names import advice_for_metric
from fluffle.worker.tasks.error_text import quoted
from fluffle.worker.tasks.keras.accuracy import (
    binary_accuracy,
    default_accuracy,
    has_class_numbers,
    has_several_labels,
)
from fluffle.worker.tasks.keras.clone import parts_of_model
from fluffle.worker.tasks.keras.outputs import by_output, output_keys
from fluffle.worker.tasks.redirection import redirected
from fluffle.worker.tasks.task import Task
from fluffle.worker.type_aliases import LossOrMetric

if TYPE_CHECKING:
    import keras

#: Short names of metrics. Keras's ``compile`` chooses the variant that fits the loss.
_SHORT = ("accuracy", "acc", "crossentropy", "ce")
#: Names of metrics that Fluffle reports as ``accuracy``.
_ACCURACIES = ("acc", "sparse_categorical_accuracy", "categorical_accuracy", "binary_accuracy")
#: The named metrics that Keras has, too.
_OF_KERAS = ("auc", "precision", "recall")


def compile_model(
    task: Task, model: keras.Model, optimizer: Any = None, weighted: bool = False
) -> None:
    """Compile the model with the task's loss and metrics. Raises: UserError if Keras does not know
    the loss or a metric.

    If the task does not define a loss or metrics, the model keeps those with which ``model()``
    compiled it.
    weighted: whether the metrics use the weights of examples, as the loss does.
    """
    import keras

    # If model() keeps its result, as in self.net, the loss must stay with this model.
    loss = redirected(loss_of(task, model), {id(part): part for part in parts_of_model(model)})
    metrics = metrics_of(task, model)
    given = compiled_with(model) if model.compiled and task.metrics is None else {}
    further = given["weighted_metrics"] if given.get("metrics") is not None else None
    if over_all := [*metrics_over_all(task, model).values()]:
        kept = keras_reported_metrics(task, model)
        if "accuracy" in over_all:
            over_all.append("acc")
        metrics = [one for one in metrics if one not in over_all or one in kept]
    if is_binary(loss):
        fitting = partial(_for_binary_loss, task, model, loss)
        metrics, further = _map_nested(fitting, [metrics, further])
    metrics, further = _map_nested(_Metrics().made, [metrics, further])
    if weighted:
        metrics, further = None, _joined(task, model, metrics, further) if further else metrics
    # If the model is already compiled, call Keras's own compile(). The model may have its own
    # compile(), which takes other arguments. All other changes that the model's own compile() has
    # made to the model remain.
    compile_it = partial(keras.Model.compile, model) if model.compiled else model.compile
    compile_it(
        optimizer=optimizer,
        loss=_map_nested(
            lambda loss: _check_known(loss, "loss", keras.losses.get, keras.losses), loss
        ),
        loss_weights=_compile_argument(task, model, "loss_weights"),
        # With an empty list of metrics, Keras would need a target for each output.
        metrics=metrics or None,
        weighted_metrics=further or None,
    )


def _joined(task: Task, model: keras.Model, *metrics: Any) -> list[Any]:
    """Returns several values of ``metrics=`` as one."""
    import keras

    keys = output_keys(task, model)
    if len(keys) == 1:
        return list(keras.tree.flatten(metrics))
    each = zip(*(by_output(one or None, keys) for one in metrics), strict=True)
    return [[one for one in keras.tree.flatten(own) if one is not None] for own in each]


def metrics_of(task: Task, model: keras.Model) -> Any:
    """Returns the task's metrics, as a list or a tuple, or as a dict by output."""
    metrics = _compile_argument(task, model, "metrics")
    if metrics is None:
        loss = loss_of(task, model)
        has_classes = "crossentropy" in _kind(loss) and not task._fluffle.lacks_targets
        return (default_accuracy(loss, model),) if has_classes else ()
    is_one = isinstance(metrics, str) or not hasattr(metrics, "__iter__")
    return (metrics,) if is_one else metrics


def has_default_binary_accuracy(task: Task, model: keras.Model) -> bool:
    """Returns whether the task has a binary loss, and names no metrics."""
    return is_binary(loss_of(task, model)) and _compile_argument(task, model, "metrics") is None


def metrics_over_all(task: Task, model: keras.Model) -> dict[str, Any]:
    """Returns the metrics that Fluffle computes over all examples, by name."""
    metrics = _compile_argument(task, model, "metrics")
    if not isinstance(metrics, list | tuple):
        metrics = (metrics,)
    # For several outputs, Keras takes a name as the metric of one output.
    has_several = len(getattr(model, "outputs", None) or ()) > 1
    found = [one for one in metrics if is_over_all(one) and not (has_several and one in _OF_KERAS)]
    # Keras's accuracy also counts the targets that the loss leaves out, such as padding.
    if loss_argument(loss_of(task, model), "ignore_class") is not None and any(
        one in ("accuracy", "acc") for one in metrics_of(task, model)
    ):
        found.append("accuracy")
    return by_name(found)


def keras_reported_metrics(task: Task, model: keras.Model) -> tuple[str, ...]:
    """Returns the named metrics for which trainings report Keras's own metric. Those take neither
    logits nor the numbers of classes.
    """
    loss = loss_of(task, model)
    if loss_argument(loss, "from_logits") or "sparse" in _kind(loss):
        return ()
    return () if not is_crossentropy(loss) and has_class_numbers(task, model) else _OF_KERAS


def is_crossentropy(loss: LossOrMetric) -> bool:
    """Returns whether this is one of the cross-entropies."""
    return "crossentropy" in _kind(loss) or is_binary(loss)


def ignores_class(loss: keras.Loss) -> bool:
    """Returns whether the loss leaves out the targets of one class, such as padding."""
    import keras

    is_sparse = isinstance(loss, keras.losses.SparseCategoricalCrossentropy)
    return is_sparse and loss.get_config().get("ignore_class") is not None


def is_binary(loss: LossOrMetric) -> bool:
    """Returns whether this is a cross-entropy of yes-or-no labels."""
    return re.search("binary(focal)?crossentropy|^bce$", _kind(loss)) is not None


def _for_binary_loss(
    task: Task, model: keras.Model, loss: LossOrMetric, metric: LossOrMetric
) -> LossOrMetric:
    """Returns the metric. If examples have several labels, "accuracy" counts each label."""
    if metric in ("accuracy", "acc") and has_several_labels(task, model):
        return binary_accuracy(loss, metric)
    return metric


def loss_of(task: Task, model: keras.Model) -> LossOrMetric:
    """Returns the task's loss, or else the loss with which ``model()`` compiled the model."""
    return _compile_argument(task, model, "loss")


def _compile_argument(task: Task, model: keras.Model, name: str) -> Any:
    """Returns the task's value for an argument of ``compile``, or else that of ``model()``."""
    own = getattr(task, name)
    if inspect.ismethod(own) and own.__self__ is task and not _is_method(own.__func__):
        return own.__func__  # Python binds the function in ``loss = my_function`` as a method
    if own is not getattr(Task, name):
        return own
    compiled = compiled_with(model) if model.compiled else {}
    given = compiled.get(name)
    if given is None and name == "metrics":
        given = compiled.get("weighted_metrics")
    return own if given is None and not task._fluffle.lacks_targets else given


def _is_method(function: Callable[..., Any]) -> bool:
    """Returns whether a loss or a metric takes the task before its targets and predictions."""
    parameters = signature_of(function).parameters
    needed = [one for one in parameters.values() if one.default is one.empty]
    positional = sum(one.kind <= one.POSITIONAL_OR_KEYWORD for one in needed)
    return next(iter(parameters), "") == "self" or positional > 2


def named_accuracy(metrics: dict[str, float]) -> dict[str, float]:
    """Returns the metrics. If only one of them is an accuracy, it gets the name ``accuracy``."""
    found = [name for name in metrics if name in _ACCURACIES]
    if "accuracy" in metrics or len(found) != 1:
        return metrics
    return {"accuracy" if name in found else name: value for name, value in metrics.items()}


def _map_nested(function: Callable[[Any], Any], named: Any) -> Any:
    """Calls ``function`` for each loss or metric in a structure. Returns the results in the same
    structure, with lists instead of tuples.
    """
    if isinstance(named, Mapping):
        return {key: _map_nested(function, one) for key, one in named.items()}
    if isinstance(named, list | tuple):
        return [_map_nested(function, one) for one in named]
    return function(named)


class _Metrics:
    """Makes new metric objects for each trainer, because metric objects store a trainer's counts.

    Names that Keras generated are numbered within the task. Keras itself counts within the process,
    so the same metric would be ``auc`` in the first trainer and ``auc_1`` in the second.
    """

    def __init__(self) -> None:
        self._made_up: Counter[str] = Counter()

    def made(self, metric: LossOrMetric) -> LossOrMetric:
        """Returns the metric to pass to Keras's ``compile``."""
        import keras

        if isinstance(metric, type) and issubclass(metric, keras.metrics.Metric):
            return self._named(metric())
        if isinstance(metric, keras.metrics.Metric):
            return self._named(_copy_of(metric))
        if is_over_all(metric) and metric not in _OF_KERAS:
            raise UserError(
                "a metric over all examples must be an entry of the list metrics, and not of a "
                "dict or an inner list"
            )
        if metric is None or metric in _SHORT:
            return metric
        return _check_known(metric, "metric", keras.metrics.get, keras.metrics)

    def _named(self, metric: LossOrMetric) -> LossOrMetric:
        name = re.sub(r"_\d+$", "", metric.name)
        if name.replace("_", "") == type(metric).__name__.lower():
            number = self._made_up[name]
            self._made_up[name] += 1
            metric.name = f"{name}_{number}" if number else name
        return metric


def _copy_of(metric: LossOrMetric) -> LossOrMetric:
    """Returns a copy of a metric.

    A user's own metric is copied by its attributes, because users rarely write get_config().
    """
    import keras

    kind = type(metric)
    try:
        if kind is keras.metrics.MeanMetricWrapper:
            return wrapper_maker(metric)()
        if kind.__module__.partition(".")[0] == "keras":
            return kind.from_config(metric.get_config())
        twin = object.__new__(kind)
        twin.__dict__.update(copy.deepcopy(vars(metric), {id(metric): twin}))
        return twin
    except Exception as error:
        raise UserError(
            f"Fluffle cannot make a copy of the metric {metric.name} for each trainer. Put the "
            f"class itself ({kind.__name__}) into metrics, or let get_config() return the "
            f"arguments of __init__: {quoted(error)}"
        ) from error


def _check_known(what: Any, kind: str, get: Any, module: Any) -> Any:
    """Returns ``what`` unchanged. Raises: UserError if it is a name that Keras does not know."""
    if not isinstance(what, str):
        if kind == "metric":  # a loss of Keras 2 is a function that works
            refuse_keras_2(what)
        return what
    try:
        get(what)
    except ValueError:
        known = [*vars(module), *_SHORT]
        if kind == "metric":
            meant = advice_for_metric(what, [*known, *NAMED, "r2_score", "root_mean_squared_error"])
        else:
            meant = f"did you mean {near!r}?" if (near := closest_name(what, known)) else ""
        meant = meant or "https://keras.io/api lists all"
        raise UserError(f"Keras has no {kind} {what!r}: {meant}") from None
    return what


def _kind(loss: LossOrMetric) -> str:
    """Returns a loss's name in small letters and without _. Several losses have the name ""."""
    if isinstance(loss, dict | list | tuple):
        return ""  # it is not clear which output's accuracy to use
    name = getattr(loss, "name", None) or getattr(loss, "__name__", None) or str(loss)
    return name.lower().replace("_", "")
