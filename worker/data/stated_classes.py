"""Reads the names of classes that the data sets of other libraries state about themselves.

Data sets of Keras, torchvision and Hugging Face may name their classes. Fluffle warns if the
clients, the test data and the task's ``classes`` number them differently. It cannot see whether the
user's code has corrected the labels.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from fluffle.worker.data.declared_classes import names_of
from fluffle.worker.data.description import Numbering
from fluffle.worker.data.nested_arrays import labels_of
from fluffle.worker.type_aliases import Nested


def numbering_of(data: Any, y: Nested, source: str) -> tuple[Numbering, ...]:
    """Returns how a data set numbers its classes; () if it does not say, or ``y`` has other labels.

    y: None if its labels are not known.
    """
    # Keras has class_names and class_indices, torchvision class_to_idx, and a ClassLabel names.
    names = names_of(_stated(data, "names" if hasattr(data, "int2str") else "class_names"))
    for numbers in (_stated(data, "class_to_idx"), _stated(data, "class_indices")):
        if isinstance(numbers, Mapping) and all(type(one) is int for one in numbers.values()):
            by_number = {number: str(name) for name, number in numbers.items()}
            names = names_of([by_number.get(number) for number in range(len(numbers))])
            if not names:
                return ()
    names = _folders_by_label(data, names) or names or names_of(_stated(data, "classes"))
    if not names or len({*names}) < len(names):
        return ()
    # With a single class, a one-hot label is a column of ones.
    if y is not None and getattr(y, "shape", ())[1:] != (len(names),):
        labels = labels_of(y)
        if labels is None or not {*labels.tolist()} <= {*range(len(names))}:
            return ()
    return (Numbering(source, names),)


def _folders_by_label(data: Any, names: tuple[str, ...] | None) -> tuple[str, ...]:
    """Returns the classes as an ``ImageFolder``'s samples number them, if they contradict these
    names. Assigning to ``class_to_idx`` changes no label.
    """

    def pairs(step: int) -> set[tuple[int, str]]:
        root = os.path.join(data.root, "")
        return {
            (k, file.removeprefix(root).partition(os.sep)[0]) for file, k in data.samples[::step]
        }

    with suppress(Exception):  # other data sets have no such attributes
        if names and not pairs(len(data.samples) // 200 + 1) <= {*enumerate(names)}:
            labels, folders = zip(*sorted(pairs(1)), strict=True)
            if labels == (*range(len({*folders})),) and {*folders} <= {*names}:
                return folders
    return ()


def _stated(data: Any, name: str) -> Any:
    try:
        return getattr(data, name, None)
    except Exception:  # a user's class may have any property with this name
        return None
