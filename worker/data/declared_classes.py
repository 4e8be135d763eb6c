"""Checks the classes and columns that a task declares, so that they mean the same at all sites.

Each site reads its own data. If each site numbered only the classes that occur in its data, a site
that lacks a class would train with wrong labels, without any error. The order of the columns has
the same problem.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import closest_name
from fluffle.base.list_arguments import in_order_of_numbers
from fluffle.schemas import UserError
from fluffle.worker.data import earlier
from fluffle.worker.data.data_frames import column_names, columns_at
from fluffle.worker.data.described_arrays import description_in
from fluffle.worker.data.reading_context import check_declared, reads_by_patient
from fluffle.worker.data.readings import current_readings
from fluffle.worker.data.spellings import PART, ClassOrder, are_numbers, in_class_order
from fluffle.worker.type_aliases import Nested


def encode_classes(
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
    source: the path of the file or folder. If the task has already read ``train.csv`` in the
        same folder, the classes in ``test.csv`` get the same numbers.
    others: classes that need a number although they have no example in ``words``.
    target: the name of the column that has the words.
    Raises: UserError for a word that is not a class, or a class that is named twice.
    """
    check_declared("classes", 'classes=["mild", "severe"]', classes, source)
    names, y = np.unique(words, return_inverse=True)
    if classes is None:
        known = _found_classes({*names.tolist(), *others}, source, target, order)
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


def _found_classes(names: set[str], source: str, target: str, order: ClassOrder) -> tuple[str, ...]:
    own = in_class_order(names, order)
    path = str(Path(source).absolute())
    if not (parts := PART.findall(path)):
        return own
    key = PART.sub("", path), target
    of_training = current_readings().training_classes
    if parts[-1].lower().startswith("train"):
        of_training[key] = own
    known = of_training.get(key, own)
    return own if known == own else earlier.classes_as_in_training(known, own, order)


def numbering_warnings(
    names: Iterable[str], known: tuple[str, ...], order: ClassOrder, argument: str
) -> Iterator[str]:
    """Yields a warning if ``encode_classes`` gives these classes other numbers than their own."""
    own = in_class_order({*names}, order)
    if own != known[: len(own)]:
        yield (
            "the classes have the numbers of the training data only because those were read "
            f"first. To get them in any case, add {argument}"
        )


def check_class_order(order: object) -> None:
    """Raises: UserError if this is not a value of ``class_order=``."""
    if order not in ("value", "text"):
        raise UserError(f"class_order={order!r} must be 'value' or 'text'")


def names_of(declared: object) -> tuple[str, ...] | None:
    """Returns the names that a task declares, or None if it declares something else."""
    if isinstance(declared, Mapping):
        declared = in_order_of_numbers(declared)
    if isinstance(declared, list | tuple) and all(isinstance(name, str) for name in declared):
        return tuple(declared)
    return None


def columns_of(x: Nested) -> tuple[str, ...]:
    """Returns the names of the columns of a data frame or an array's file, or () if unknown."""
    return column_names(x) or description_in(x).columns


def select_columns(x: Nested, names: Sequence[str], columns: Sequence[str], source: str) -> Nested:
    """Returns the inputs with exactly these columns, in this order.

    If the ``names`` of the inputs' columns are known, they are selected by name. Another array
    must have one column for each name in ``columns``.
    """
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
            near = closest_name(name, names)
            meant = f". Did you mean {near!r}?" if near else "."
            raise UserError(
                f"{source}: x has no column {name!r}{meant} Its columns: {', '.join(names)}"
            )
    return columns_at(x, [place_of[name] for name in columns])


def to_class_numbers(y: Nested, classes: Sequence[str], source: str) -> Nested:
    """Converts names of classes to the classes' numbers. Numbers stay unchanged.

    Raises: UserError for a target that is not one of the classes. DP-SGD at a site takes any
    number, and counts a patient as zero if the loss fails.
    """
    labels = np.asarray(y)
    if labels.dtype.kind in "UO":
        return encode_classes(labels.astype(np.str_), classes, source)[0]
    wrong = np.argwhere(~((labels >= 0) & (labels < len(classes))))
    if len(wrong) and not reads_by_patient():
        label = labels[tuple(wrong[0])]
        raise UserError(
            f"{source}: example {int(wrong[0][0])} has the label {label}, but the task has "
            f"{len(classes)} classes, 0 to {len(classes) - 1}: {', '.join(classes)}"
        )
    return labels


def renumbered_owners(owners: NDArray[Any], training: NDArray[Any] | None) -> NDArray[Any]:
    """Returns the owners of test examples with the numbers that their names have in the training
    data. An owner without training data becomes -1. Without names, the numbers stay unchanged.
    """
    names = description_in(owners).clients
    known = description_in(training).clients
    return owners if {*names}.isdisjoint(known) else owners_among(known, names, owners)


def owners_among(known: Sequence[str], names: Sequence[str], owners: NDArray[Any]) -> NDArray[Any]:
    """Converts places in ``names`` to places in ``known``; -1 for a name that it lacks."""
    number_of = {name: number for number, name in enumerate(known)}
    return np.asarray(np.array([number_of.get(name, -1) for name in names], np.int32)[owners])


def renumber_labels(y: Nested, names: Sequence[str], classes: Sequence[str], source: str) -> Nested:
    """Returns the labels, converted to the class numbers of the training data.

    names: the classes of ``y``. classes: the classes of the training data. If a test file is read
    separately, its classes get their own numbers. If it lacks a class, all later classes have lower
    numbers than in the training data. If ``names`` are numbers but ``classes`` are words, the
    labels stay unchanged.
    Raises: UserError for a name that is not one of the classes.
    """
    if are_numbers(names) and not are_numbers(classes):
        return y
    numbers = np.unique(y).tolist()
    if not set(numbers) <= {*range(len(names))}:  # the task has changed the labels
        return y
    there = {int(number): names[int(number)] for number in numbers}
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
