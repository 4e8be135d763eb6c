"""Inputs and targets of a model: an array, or a dict, list or tuple of arrays, as Keras takes them.

The first axis of each array counts the examples.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.type_aliases import Leaf, Nested


class Examples(NamedTuple):
    """Inputs and targets, as a task's ``dataset()`` and ``test()`` return them.

    Attributes:
        x: An array of inputs, whose first axis counts the examples. For a model with several
            inputs, it is a dict, list or tuple of such arrays.
        y: The targets, in one of the same forms.
    """

    x: Nested
    y: Nested


def count_examples(part: Nested) -> int:
    """Returns the number of examples in inputs or targets."""
    return len(next(leaves(part)))


def check_sized(x: Nested, y: Nested, source: str) -> None:
    """Raises: UserError if a single value or an iterator stands in the place of an array."""
    for name, array in (*named_leaves(x, "x"), *named_leaves(y, "y")):
        is_single = getattr(array, "shape", None) == ()
        is_object = is_single and getattr(array.dtype, "kind", "") == "O"
        if is_object or (isinstance(array, Iterator) and not hasattr(array, "__len__")):
            kind = type(array.item() if is_object else array).__name__
            raise UserError(
                f"{source}: {name} is one {kind} object, not an array of examples. List the "
                "examples first, as in np.array(list(…))."
            )
        if is_single:
            raise UserError(f"{source}: {name} is one number, not an array of examples")


def about_weights(parts: object) -> str:
    """Returns a sentence to append to a refusal if these may be (x, y, weights), otherwise ""."""
    if not (isinstance(parts, list | tuple) and len(parts) == 3):
        return ""
    return (
        " If the third part has weights, pass arrays, and those of the training examples as "
        "sample_weight= of keras_task, or from a Task's sample_weights(). Evaluations count each "
        "example once."
    )


def no_targets(x: Nested) -> NDArray[np.float32]:
    """Returns the ``y`` of inputs without targets. It has no values, but counts the examples."""
    return np.zeros((count_examples(x), 0, 0), np.float32)


def targets_or_none(y: Nested) -> Nested:
    """Returns ``y``, or None if it is an array or a tensor that comes from ``no_targets``."""
    return None if getattr(y, "shape", ())[1:] == (0, 0) else y


def is_structured(part: Nested) -> bool:
    """Returns whether this is a dict, list or tuple of arrays. A list of numbers is one array."""
    if isinstance(part, Mapping):
        return True
    if not isinstance(part, list | tuple):
        return False
    return bool(part) and all(hasattr(one, "shape") or isinstance(one, Mapping) for one in part)


def leaves(part: Nested) -> Iterator[Leaf]:
    """Yields the arrays of inputs or targets."""
    return (array for _, array in named_leaves(part, ""))


def named_leaves(part: Nested, name: str) -> Iterator[tuple[str, Leaf]]:
    """Yields each array with its name, such as ``x['age']`` if ``name`` is ``x``."""
    if not is_structured(part):
        yield name, part
        return
    entries = part.items() if isinstance(part, Mapping) else enumerate(part)
    for key, one in entries:
        yield from named_leaves(one, f"{name}[{key!r}]")


def map_structure(function: Callable[..., Leaf], part: Nested, *others: Nested) -> Nested:
    """Returns the function's result for each array, in the same structure.

    others: inputs or targets of the same structure. The function also gets their arrays.
    """
    if not is_structured(part):
        return function(part, *others)
    if isinstance(part, Mapping):
        return {
            key: map_structure(function, one, *(o[key] for o in others))
            for key, one in part.items()
        }
    return type(part)([map_structure(function, *ones) for ones in zip(part, *others, strict=True)])


def labels_of(y: Nested) -> NDArray[Any] | None:
    """Returns the class of each example as a number, shape (examples,). For each example, ``y`` may
    have a number, a row with one number, or a one-hot row.

    Returns None if an example does not have exactly one label.
    """
    if is_structured(y):
        return None
    y = np.asarray(y)
    labels: NDArray[Any] = y[:, 0] if y.ndim == 2 and y.shape[1] == 1 else y
    if labels.ndim == 1:
        return labels
    if y.ndim != 2 or not y.shape[1] or y.dtype.kind not in "iubf":
        return None
    one_hot = bool(np.all((y == 0) | (y == 1)) and np.all(y.sum(axis=1) == 1))
    classes: NDArray[Any] = np.argmax(y, axis=1)
    return classes if one_hot else None


def are_continuous(labels: NDArray[Any]) -> bool:
    """Returns whether the targets are measured values, as in a regression, and not classes."""
    return labels.dtype.kind == "f" and not np.array_equal(labels, np.floor(labels))
