"""Before a run, warns about parts of a model that the run ignores, or that make messages larger."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from fluffle.base.sizes import MB, human_bytes
from fluffle.schemas import Experiment
from fluffle.schemas.tables.training import TrainingTable
from fluffle.schemas.tensors import DTYPES
from fluffle.worker.checks.logger import log
from fluffle.worker.data.alignment import description_of
from fluffle.worker.keras_internals import layers_of, trainable_when_built
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.tasks.training_keys import chosen_keys
from fluffle.worker.type_aliases import Variable

if TYPE_CHECKING:
    import keras

#: There is a line only if the untrained weights have at least this number of bytes.
_WORTH_SAYING = MB
#: The line suggests a setting only if the setting needs at most this number of patterns.
_PATTERNS = 3


def warn_about_model(task: Task, model: keras.Model, experiment: Experiment) -> None:
    """Log a line for each part of the model that the run ignores, or that makes messages larger
    than necessary. A key that the user has set needs no advice.
    """
    from fluffle.worker.training.keras.variables import overrides_method

    if not overrides_method(model, "train_step"):
        _warn_about_optimizer(model, experiment.training)
    if experiment.dp_sgd is None and "batch_size" not in chosen_keys(experiment.training):
        _warn_about_batch_size(task, experiment.training.batch_size)
    if experiment.weights is None:
        _log_frozen(model)


def _warn_about_optimizer(model: keras.Model, training: TrainingTable) -> None:
    """Warn if the model is compiled with an optimizer, because clients use the run's optimizer
    instead.
    """
    from keras.optimizers import RMSprop

    optimizer = model.optimizer if model.compiled else None
    if optimizer is None:
        return
    optimizer = getattr(optimizer, "inner_optimizer", optimizer)  # mixed precision wraps optimizers
    if _parameters(optimizer) == _parameters(RMSprop()):  # the default of compile()
        return
    name = type(optimizer).__name__
    if training.learning_rate == "auto":  # what suits training without noise is no advice here
        return
    if "optimizer" in chosen_keys(training) and training.optimizer.lower() != name.lower():
        return
    if not type(optimizer).__module__.startswith("keras."):
        how = f"no setting selects {name}, because it is not in keras.optimizers"
    elif changes := _changes(optimizer, training):
        how = f"to get the same optimizer, set {', '.join(changes)}"
    else:
        return
    log.warning(
        f"the model is compiled with {name}, but clients train with the optimizer of "
        f"[training], {training.optimizer}: {how}"
    )


def _warn_about_batch_size(task: Task, size: int) -> None:
    """Warn if the training examples came in other batches than those that clients make."""
    batchings = description_of(examples_of(task, "dataset")).batchings
    others = [one.size for one in batchings if one.size != min(size, one.examples)]
    if not others:
        return
    theirs = max(others)
    are_alike = all(one.size == min(theirs, one.examples) for one in batchings)
    how = f"to get the same size, set training.batch_size = {theirs}"
    log.warning(
        f"dataset() has batches of {theirs}, but clients train with the batch size of [training], "
        f"{size}: {how if are_alike else 'all clients use the same training.batch_size'}"
    )


def _changes(optimizer: Any, training: TrainingTable) -> list[str]:
    """Returns the settings of this Keras optimizer that clients lack, and the user has not set."""
    from fluffle.worker.training.keras.optimizers import make_keras_optimizer

    ours = make_keras_optimizer(training)
    kind = type(optimizer)
    stated = training.optimizer_parameters or {}
    usual = _parameters(ours) if type(ours) is kind else _parameters(kind()) | stated
    usual["learning_rate"] = _parameters(ours)["learning_rate"]
    found = [] if type(ours) is kind else [f"training.optimizer = '{kind.__name__.lower()}'"]
    has_schedule = training.local_schedule or training.version_schedule
    for name, value in _parameters(optimizer).items():
        if value in (None, usual[name]):
            continue
        if isinstance(value, dict):
            if not has_schedule:
                found.append(f"training.local_schedule (for its {value['class_name']})")
        elif name not in stated and name not in chosen_keys(training):
            has_key = name == "learning_rate" or (kind.__name__ == "SGD" and name in _OF_SGD)
            place = "training" if has_key else "training.optimizer_parameters"
            found.append(f"{place}.{name} = {_short(value)}")
    return found


#: The settings of sgd that have their own keys.
_OF_SGD = ("momentum", "nesterov")


def _parameters(optimizer: keras.Optimizer) -> dict[str, Any]:
    config: dict[str, Any] = optimizer.get_config()
    return {key: config[key] for key in config if key not in ("name", "loss_scale_factor")}


def _short(value: object) -> str:
    """Returns the number as text, without rounding errors of float32: 0.49999998 becomes 0.5."""
    return f"{value:.6g}" if isinstance(value, float) else str(value).lower()


def _log_frozen(model: keras.Model) -> None:
    """Name the sent weights of layers with ``trainable = False``, as in transfer learning."""
    from fluffle.worker.training.keras.weight_groups import paths_of

    trainable = [v for layer in layers_of(model) for v in trainable_when_built(layer)]
    frozen = {id(v) for v in trainable if not v.trainable}
    wasted = sum(math.prod(v.shape) * _bytes(v) for v in model.weights if id(v) in frozen)
    if wasted < _WORTH_SAYING:
        return
    paths = paths_of(model)
    rest = {paths[key] for key in frozen if key in paths}
    trained = {paths[id(v)] for v in model.weights if v.trainable}
    ways = {"freeze": _patterns(rest, trained), "send": _patterns(trained, rest)}
    short = [f"weights.{way} = {found}" for way, found in ways.items() if len(found) <= _PATTERNS]
    how = short[0] if short else "[weights]"
    log.info(
        f"each model and each update contains {human_bytes(wasted)} of weights that are not "
        f"trained. To send only the trained weights, set {how} (docs/sending.md)"
    )


def _patterns(wanted: set[str], others: set[str]) -> list[str]:
    """Returns patterns that match all paths in ``wanted`` and no path in ``others``. If possible, a
    pattern matches a whole layer.
    """
    mixed = {path.split("/")[0] for path in others}
    adapters = not any("lora" in path for path in others)
    return sorted(
        {
            "*lora*" if adapters and "lora" in path
            else f"{part}/*" if (part := path.split("/")[0]) not in mixed
            else path
            for path in wanted
        }
    )  # fmt: skip


def _bytes(variable: Variable) -> int:
    return DTYPES[variable.dtype].itemsize if variable.dtype in DTYPES else 0
