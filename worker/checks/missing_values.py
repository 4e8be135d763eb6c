"""Checks before a run whether NaN or infinity in a task's examples would break training.

A model may mask or replace NaN and infinity. So Fluffle tries the model with examples that contain
such values. An example is refused if its NaN or infinity makes the loss or a gradient NaN or
infinite.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluffle.plugins import user_code
from fluffle.schemas import UserError
from fluffle.schemas.tensors import is_float
from fluffle.worker.data.declared_classes import names_of
from fluffle.worker.data.nested_arrays import map_structure, named_leaves
from fluffle.worker.tasks.keras.clone import fixed_batch_size
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.type_aliases import Leaf, Nested, Tensor

if TYPE_CHECKING:
    import keras

#: The largest number of examples to try. For each column, only the first example with NaN or
#: infinity in this column is tried.
_TRIED = 32
#: The number of values that are checked at once. A larger number would need more memory.
_AT_ONCE = 2**22

#: A function of the engine. Given a loss function and weights, it returns the loss and then the
#: gradients.
LossAndGradients = Callable[[Callable[[list[Tensor]], Tensor], list[Tensor]], list[Tensor]]


def check_numbers(
    task: Task, model: keras.Model, part: str, differentiate: LossAndGradients
) -> None:
    """Check whether the model can handle examples of ``dataset()`` or ``test()`` that contain
    NaN or infinity.

    Raises: UserError if the model cannot handle an example. The error names the first such example,
    its column and its client.
    """
    examples = examples_of(task, part)
    gaps: dict[int, str] = {}
    for name, array in (*named_leaves(examples.x, "x"), *named_leaves(examples.y, "y")):
        for example, place in _places(array):
            gaps.setdefault(example, _describe_value(task, name, array, example, place))
    is_learned = partial(_has_finite_loss, task, model, part, differentiate)
    for example in sorted(gaps)[:_TRIED]:
        batch = map_structure(
            partial(_repeat_example, example, fixed_batch_size(model) or 1), tuple(examples)
        )
        if not is_learned(batch) and is_learned(map_structure(_filled, batch)):
            raise _has_no_loss(task, part, example, gaps[example])


def check_finite(task: Task, part: str, indices: NDArray[np.int32]) -> None:
    """Raises: UserError if these examples contain NaN or infinity."""
    x, y = examples_of(task, part)
    for name, array in (*named_leaves(x, "x"), *named_leaves(y, "y")):
        if first := min(_places(np.asarray(array)[indices]), default=None):
            example = int(indices[first[0]])
            what = _describe_value(task, name, array, example, first[1])
            raise _has_no_loss(task, part, example, what)


def non_finite_value(
    task: Task, x: Nested, y: Nested, as_array: Callable[[Any], Any] = lambda leaf: leaf
) -> str:
    """Returns a text about a NaN or infinity in the arrays of a batch; "" if they have none."""
    for name, leaf in (*named_leaves(x, "x"), *named_leaves(y, "y")):
        array = as_array(leaf)
        if isinstance(array, np.ndarray) and array.ndim and (first := next(_places(array), None)):
            return _describe_value(task, name, array, *first)
    return ""


def _has_no_loss(task: Task, part: str, example: int, what: str) -> UserError:
    return UserError(
        f"{describe_example(task, part, example, what)}, so its loss is not a number. Fill in the "
        "value, or remove the example. For a data frame: fl.read_frame(frame, target=…, "
        "fill='mean')."
    )


def describe_example(task: Task, part: str, example: int, what: str) -> str:
    """Returns the beginning of a message about a value in an example. If a client trains on the
    example, the message names the client.
    """
    clients = range(task.clients if part == "dataset" else 0)
    mine = (f" (client {i})" for i in clients if (task.client_indices(str(i)) == example).any())
    file = user_code.file_of(type(task)).name
    return f"{file}: {part}(): example {example}{next(mine, '')} has {what}"


def pieces(array: Leaf) -> Iterator[tuple[int, NDArray[Any]]]:
    """Yields the array in pieces of limited size, each with the number of its first example."""
    rows = max(1, _AT_ONCE // max(1, int(np.prod(np.shape(array)[1:]))))
    for start in range(0, len(array), rows):
        yield start, np.asarray(array[start : start + rows])


def _places(array: Leaf) -> Iterator[tuple[int, int]]:
    """Yields (example, column) of the first NaN or infinity in each column."""
    seen: set[int] = set()
    for start, piece in pieces(array):
        if not is_float(piece):
            return
        finite = np.isfinite(piece)
        if finite.all():
            continue
        wrong = ~finite.reshape(len(piece), -1)
        for column in map(int, np.flatnonzero(wrong.any(axis=0))):
            if column not in seen and len(seen) < _TRIED:
                seen.add(column)
                yield start + int(wrong[:, column].argmax()), column


def _describe_value(task: Task, name: str, array: Leaf, example: int, place: int) -> str:
    """Returns a text with the value and its place."""
    own = np.asarray(array[example : example + 1])[0]
    value = f"{float(own.reshape(-1)[place]):g}".replace("nan", "NaN").replace("inf", "infinity")
    if own.ndim == 0:
        return f"{value} in {name}"
    if own.ndim > 1:
        return f"{value} in {name} at {[int(i) for i in np.unravel_index(place, own.shape)]}"
    columns = getattr(array, "columns", None)
    if columns is None and name == "x":
        columns = names_of(task.columns)
    return f"{value} in {name}, column {place if columns is None else repr(columns[place])}"


def _repeat_example(example: int, times: int, array: Leaf) -> NDArray[Any]:
    """Returns a batch of only this example."""
    return np.repeat(np.asarray(array[example : example + 1]), times, axis=0)


def _filled(array: NDArray[Any]) -> NDArray[Any]:
    """Returns the array with 0 in place of NaN and infinity. Infinity does not become a large
    number, because large numbers could overflow.
    """
    return np.asarray(np.nan_to_num(array, posinf=0.0, neginf=0.0))


def _has_finite_loss(
    task: Task, model: keras.Model, part: str, differentiate: LossAndGradients, batch: Nested
) -> bool:
    """Returns whether the loss of a batch is finite. For training examples, the gradients must be
    finite, too.
    """
    import keras

    x, y = map_structure(keras.ops.convert_to_tensor, batch)
    values = [variable.value for variable in model.trainable_variables]

    def loss_of(values: Nested) -> Tensor:
        with keras.StatelessScope(zip(model.trainable_variables, values, strict=True)):
            return model.compute_loss(x, y, model(task.preprocess(x), training=False))

    results = differentiate(loss_of, values) if part == "dataset" else [loss_of(values)]
    return all(np.isfinite(keras.ops.convert_to_numpy(result)).all() for result in results)
