"""Checks the classes and columns that a task declares, so that they mean the same at all sites.

Each site reads its own data. If each site numbered only the classes that occur in its data, a site
that lacks a class would train with wrong labels, without any error. The order of the columns has
the same problem.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import nearest
from fluffle.schemas import UserError
from fluffle.worker.aliases import Nested
from fluffle.worker.data.frames import column_names, columns_at, differences, matching_places
from fluffle.worker.data.origins import origin_of

#: The order of classes whose names are numbers: 1, 2, 10 by value, and 1, 10, 2 as text.
ClassOrder = Literal["value", "text"]

_NUMBER = re.compile(r"[-+]?[0-9]+([.][0-9]+)?")
#: Classes whose numbers are 0 and 1 in every file.
_BITS = {("no", "yes"), ("n", "y"), ("false", "true"), ("non", "oui")}
#: The part of a path that differs between a training file and its test file.
PART = re.compile(
    r"(?<![a-z])(?:train(?:ing)?|test(?:ing)?|val(?:id(?:ation)?)?|dev|eval|holdout)(?![a-z])", re.I
)
#: The classes of each training file that this process has read. The key is a pair: the file's path
#: without the part that ``PART`` matches, and the target's name.
_of_training: dict[tuple[str, str], tuple[str, ...]] = {}
#: Whether several sites train one model, each on its own data.
_AMONG_SITES: ContextVar[bool] = ContextVar("among_sites", default=False)


@contextmanager
def among_sites(there: bool = True) -> Iterator[None]:
    """Inside this context, the task must name its classes and columns. Without these names, the
    same class could get different numbers at different sites.
    """
    token = _AMONG_SITES.set(there)
    try:
        yield
    finally:
        _AMONG_SITES.reset(token)


def is_among_sites() -> bool:
    """Returns whether this code runs inside ``among_sites``."""
    return _AMONG_SITES.get()


def check_declared(what: str, example: str, given: object, source: object) -> None:
    """If this process is a site, check that the task names its classes or columns. Raises:
    UserError if these names are missing.

    what: "classes" or "columns". given: the names in the task, or None.
    """
    if given is None and _AMONG_SITES.get():
        raise UserError(
            f"{source}: all sites must have the same {what} in the same order. Their files can "
            f"differ, so write {example} into the task file of every site."
        )


def numbered(
    words: NDArray[Any],
    classes: Sequence[str] | None,
    source: str,
    others: Iterable[str] = (),
    target: str = "",
    order: ClassOrder = "value",
) -> tuple[NDArray[np.int32], tuple[str, ...]]:
    """Returns the class of each word as a number, and the names of the classes.

    ``classes`` has the names of the classes in the order of their numbers. If ``classes`` is None,
    the sorted words are the classes. Sites that read their own data must pass ``classes``, so that
    a number means the same class at all sites.
    source: the path of the file or folder. If this process has already read ``train.csv`` in the
        same folder, the classes in ``test.csv`` get the same numbers.
    others: classes that need a number although they have no example in ``words``.
    target: the name of the column that has the words.
    Raises: UserError for a word that is not a class, or a class that is named twice.
    """
    check_declared("classes", 'classes=["mild", "severe"]', classes, source)
    names, y = np.unique(words, return_inverse=True)
    if classes is None:
        known = _as_in_training({*names.tolist(), *others}, source, target, order)
    else:
        known = tuple(map(str, classes))
    if len(set(known)) < len(known):
        raise UserError(f"{source}: classes= names one class twice. Remove the second name.")
    for name in names.tolist():
        if name not in known:
            raise UserError(
                f"{source} has the class {name!r}, which is not one of {', '.join(known)}. "
                "Correct it, or add it to classes=[…]."
            )
    place = {name: number for number, name in enumerate(known)}
    return np.array([place[name] for name in names.tolist()], np.int32)[y], known


def _as_in_training(
    names: set[str], source: str, target: str, order: ClassOrder
) -> tuple[str, ...]:
    """Returns the classes in order. In a test file, the classes of the training file come first."""
    path = str(Path(source).absolute())
    parts = PART.findall(path)
    if not parts:
        return in_class_order(names, order)
    pair = (PART.sub("", path), target)
    if parts[-1].lower().startswith("train"):
        _of_training[pair] = in_class_order(names, order)
    known = _of_training.get(pair, ())
    return (*known, *in_class_order(names.difference(known), order))


def in_class_order(names: Iterable[str], order: ClassOrder = "value") -> tuple[str, ...]:
    """Returns the sorted names of classes."""
    names = sorted(names)
    if order == "value" and _are_numbers(names):
        names.sort(key=float)
    return tuple(names)


def check_class_order(order: object) -> None:
    """Raises: UserError if this is not a value of ``class_order=``."""
    if order not in ("value", "text"):
        raise UserError(f"class_order={order!r} must be 'value' or 'text'")


def _are_numbers(names: Iterable[str]) -> bool:
    return all(map(_NUMBER.fullmatch, names))


def names_of(declared: object) -> tuple[str, ...] | None:
    """Returns the names that a task declares, or None if it declares something else."""
    if isinstance(declared, list | tuple) and all(isinstance(name, str) for name in declared):
        return tuple(declared)
    return None


def columns_of(x: Nested) -> tuple[str, ...]:
    """Returns the names of the columns of a data frame or an array's file, or () if unknown."""
    if names := column_names(x):
        return names
    names = origin_of(x).columns
    # A view of some columns has the origin of the whole array.
    is_whole = bool(names) and x.shape[-1:] == (len(names),) and x.strides[-1] > 0
    return names if is_whole else ()


def in_columns(x: Nested, columns: Sequence[str], source: str) -> Nested:
    """Returns the inputs with exactly these columns, in this order.

    If the names of the inputs' columns are known, the columns are selected by name. Another array
    must have one column for each name in ``columns``.
    Raises: UserError.
    """
    names = columns_of(x)
    if not column_names(x) and not {*columns} <= {*names}:
        shape = np.shape(x)
        if len(shape) < 2 or shape[-1] != len(columns):
            raise UserError(
                f"{source}: x has shape {shape}, but the task has {len(columns)} columns: "
                f"{', '.join(columns)}"
            )
        return x
    place_of = {name: place for place, name in enumerate(names)}
    for name in columns:
        if name not in place_of:
            near = nearest(name, names)
            meant = f". Did you mean {near!r}?" if near else "."
            raise UserError(
                f"{source}: x has no column {name!r}{meant} Its columns: {', '.join(names)}"
            )
    return columns_at(x, [place_of[name] for name in columns])


def reordered(table: Nested, training: Nested, source: str) -> Nested:
    """Returns inputs or targets with their columns in the order of the training data.

    Raises: UserError if the two do not have the same columns.
    """
    names = columns_of(table)
    wanted = columns_of(training)
    if not (names and wanted):
        return table
    are_listed = origin_of(table).columns_are_listed or origin_of(training).columns_are_listed
    if are_listed and {*names} != {*wanted}:
        return table
    places = matching_places(names, wanted, source, "dataset()")
    if places is None:
        how = "Read all files with the same features=[…]."
        if hasattr(table, "reindex"):
            how = "Use x_test.reindex(columns=x_train.columns, fill_value=0)."
        raise UserError(f"{source} {differences(names, wanted)}, unlike the training data. {how}")
    return columns_at(table, places)


def in_classes(y: Nested, classes: Sequence[str], source: str) -> Nested:
    """Converts names of classes to the classes' numbers. Numbers stay unchanged.

    Raises: UserError for a target that is not one of the classes.
    """
    labels = np.asarray(y)
    if labels.dtype.kind in "UO":
        return numbered(labels.astype(np.str_), classes, source)[0]
    wrong = np.argwhere(~((labels >= 0) & (labels < len(classes))))
    if len(wrong):
        label = labels[tuple(wrong[0])]
        raise UserError(
            f"{source}: example {int(wrong[0][0])} has the label {label}, but the task has "
            f"{len(classes)} classes, 0 to {len(classes) - 1}: {', '.join(classes)}"
        )
    return labels


def check_same_kind(
    examples: tuple[Nested, Nested],
    training: tuple[Nested, Nested],
    are_declared: bool,
    source: str,
) -> None:
    """Check that examples from files fit the training examples: they must have the same units, and
    the same kind of targets (classes or numbers). Raises: UserError.

    are_declared: whether the task names its classes.
    """
    inputs, targets = map(origin_of, examples)
    training_inputs, training_targets = map(origin_of, training)
    if inputs.line and training_inputs.line and inputs.units != training_inputs.units:
        raise UserError(
            f"{source}: the file has {', '.join(inputs.units) or 'no units'}, but the file of the "
            f"training data has {', '.join(training_inputs.units) or 'no units'}. Use the same "
            "units."
        )
    if are_declared or not (targets.line and training_targets.line):
        return
    if bool(targets.classes) == bool(training_targets.classes):
        return
    classes = targets.classes or training_targets.classes
    are_bits = tuple(map(str.casefold, classes)) in _BITS
    in_folders = bool(targets.classes) and _are_numbers(classes)  # pictures in folders 0, 1, 2
    if not (are_bits or in_folders):
        raise UserError(
            f"{source}: the targets are the classes {', '.join(classes)} in one file, but "
            "numbers in the other. Read all files with the same classes=[…]."
        )


def renumbered_owners(owners: NDArray[Any], training: NDArray[Any] | None) -> NDArray[Any]:
    """Returns the owners of test examples with the numbers that their names have in the training
    data. An owner without training data becomes -1. Without names, the numbers stay unchanged.
    """
    names = origin_of(owners).clients
    number_of = {name: number for number, name in enumerate(origin_of(training).clients)}
    if not any(name in number_of for name in names):
        return owners
    return np.take([number_of.get(name, -1) for name in names], owners)


def renumbered(y: Nested, names: Sequence[str], classes: Sequence[str], source: str) -> Nested:
    """Returns the labels, converted to the class numbers of the training data.

    names: the classes of ``y``. classes: the classes of the training data. If a test file is read
    separately, its classes get their own numbers. If it lacks a class, all later classes have lower
    numbers than in the training data. If ``names`` are numbers but ``classes`` are words, the
    labels stay unchanged.
    Raises: UserError for a name that is not one of the classes.
    """
    if _are_numbers(names) and not _are_numbers(classes):
        return y
    numbers = np.unique(y).tolist()
    if not set(numbers) <= {*range(len(names))}:  # the task has changed the labels
        return y
    there = {number: names[number] for number in numbers}
    if all(name in classes[number : number + 1] for number, name in there.items()):
        return y
    if missing := [name for name in there.values() if name not in classes]:
        raise UserError(
            f"{source} has the class {missing[0]!r}, but the classes to learn are "
            f"{', '.join(classes)}. Read all files with the same classes=[…]."
        )
    places = np.array([classes.index(name) for name in there.values()], y.dtype)
    return places[np.searchsorted(numbers, y)]


def labels_in(config: Any) -> list[str]:
    """Returns the labels that a configuration of Transformers names, in the outputs' order."""
    by_number = getattr(config, "id2label", None) or {}
    labels = [str(by_number[number]) for number in sorted(by_number, key=int)]
    are_placeholders = labels == [f"LABEL_{number}" for number in range(len(labels))]
    return [] if are_placeholders else labels
