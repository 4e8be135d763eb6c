"""Makes optimizers of Keras, with all their parameters."""

from collections.abc import Sequence

import keras
import numpy as np

from fluffle.base.signatures import signature_of
from fluffle.schemas import UserError
from fluffle.schemas.tables.training import TrainingTable
from fluffle.worker.tasks.error_text import quoted
from fluffle.worker.training.optimizer_names import check_parameters, optimizer_class
from fluffle.worker.type_aliases import Variable


def make_keras_optimizer(table: TrainingTable) -> keras.Optimizer:
    """Returns the Keras optimizer that this table names. Raises: UserError if Keras has no such
    optimizer, or if the optimizer does not accept the parameters.
    """
    kind = optimizer_class(table.optimizer, keras.optimizers, "keras.optimizers")
    parameters = dict(table.optimizer_parameters or {})
    no_decay = parameters.pop("no_decay", [])
    taken = [n for n in signature_of(kind.__init__).parameters if n not in _NO_PARAMETERS]
    check_parameters(parameters, taken, kind.__name__)
    if table.optimizer.lower() == "sgd":
        parameters = {"momentum": table.momentum, "nesterov": table.nesterov} | parameters
    try:
        made = kind(learning_rate=table.rate, **parameters)
        if no_decay:
            made.exclude_from_weight_decay(var_names=no_decay)
    except (ValueError, TypeError) as error:
        raise UserError(
            f"training.optimizer_parameters: {kind.__name__}: {quoted(error)}"
        ) from error
    return made


def build(optimizer: keras.Optimizer, variables: Sequence[Variable]) -> dict[int, int]:
    """Build the optimizer for these variables of a model.

    Some optimizers, such as ScheduleFreeAdamW, have variables that start as a copy of a weight.
    Returns a dict from the position of each such variable to the position of the copied weight. All
    other variables of the optimizer start with fixed values, and have these values after this call.
    """
    values = [keras.ops.copy(v) for v in variables]
    marks = dict[tuple[object, ...], int]()
    for i, v in enumerate(variables):
        mark = (128.0 + i % 128) * 2 ** (i // 128 % 8)  # every dtype can represent this number
        marks[mark, tuple(v.shape)] = i
        v.assign(keras.ops.full(v.shape, mark, v.dtype))
    try:
        optimizer.build(variables)
    finally:
        for v, value in zip(variables, values, strict=True):
            v.assign(value)
    copies = {}
    for place, slot in enumerate(optimizer.variables):
        first = np.asarray(keras.ops.reshape(slot, (-1,))[:1], float)  # a variable may be empty
        if (weight := marks.get((*first, tuple(slot.shape)))) is not None:
            copies[place] = weight
    return copies


#: Arguments that ``optimizer_parameters`` cannot set. Some of them have their own keys.
_NO_PARAMETERS = ("self", "learning_rate", "name", "kwargs", "loss_scale_factor")
