"""Finds the label in an item or a batch, and the labels of a whole ``Dataset``."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

#: A position in a sequence, a key of a dict, or the name of an attribute.
Place = int | str

#: If an item is a dict, the first of these keys that it has is its label.
LABEL_KEYS = ("labels", "label", "target", "y")
#: How many items are read to check that a data set's list of labels belongs to its items.
_COMPARED = 16


def named_place(item: Any, label: Place | None) -> Place | None:
    """Returns the place that the user has named, or None if this item or batch lacks it."""
    if label is None:
        return None
    if isinstance(item, Mapping):
        return label if label in item else None
    if isinstance(label, int):
        has_part = _has_parts(item) and -len(item) <= label < len(item)
        return label % len(item) if has_part else None
    if _has_parts(item):
        fields = getattr(item, "_fields", ())
        return fields.index(label) if label in fields else None
    return label if hasattr(item, label) else None


def label_place(item: Any, label: Place | None) -> Place | None:
    """Returns where an item or a batch has its label, or None. label: what the user has named."""
    if (place := named_place(item, label)) is not None:
        return place
    if isinstance(item, Mapping):
        return next((key for key in LABEL_KEYS if key in item), None)
    return len(item) - 1 if _has_parts(item) and len(item) > 1 else None


def part_at(item: Any, place: Place) -> Any:
    """Returns the part of an item or a batch."""
    is_attribute = isinstance(place, str) and not isinstance(item, Mapping)
    return getattr(item, str(place)) if is_attribute else item[place]


def is_of_hugging_face(data: Any) -> bool:
    """Returns whether this is a data set of the package ``datasets``."""
    return hasattr(data, "column_names") and hasattr(data, "with_format")


def labels_of_items(
    data: Any, label: Place | None, visit: Callable[[Any, float], None] | None = None
) -> NDArray[Any]:
    """Returns the label of each item, shape (items,). If an item's label is not one number, the
    result has the shape (items, 0).

    visit: gets each item and its label, if all items must be read. It gets the first item from
    two readings.
    """
    count = len(data)
    first = data[0] if count else None
    if (target := _label_of(first, label)) is None:
        return np.zeros((count, 0), np.int64)
    listed = _listed_labels(data, label)
    if listed is not None and listed.shape == (count,):
        places: list[int] = np.linspace(0, count - 1, min(count, _COMPARED), dtype=int).tolist()
        if all(_label_of(data[place], label) == listed[place] for place in places):
            return listed
    if visit:
        visit(first, target)
    labels = []
    for place in range(count):
        item = data[place]
        labels.append(target := _label_of(item, label))
        if visit and target is not None:
            visit(item, target)
    return np.zeros((count, 0), np.int64) if None in labels else np.array(labels)


def _has_parts(item: Any) -> bool:
    return isinstance(item, Sequence) and not isinstance(item, str | bytes)


def _label_of(item: Any, label: Place | None) -> float | None:
    """Returns an item's label if it is one number."""
    place = label_place(item, label)
    target = None if place is None else part_at(item, place)
    if target is not None and hasattr(target, "shape") and np.prod(np.shape(target)) == 1:
        target = target.item()
    return target if isinstance(target, int | float) else None


def _listed_labels(data: Any, label: Place | None) -> NDArray[Any] | None:
    """Returns the labels that a data set seems to know without reading its items, or None."""
    if is_of_hugging_face(data):
        key = label_place(dict.fromkeys(data.column_names), label)
        return None if key is None else np.asarray(data.with_format("numpy")[key][:])
    if hasattr(data, "indices") and hasattr(data, "dataset"):  # a Subset
        of_all = _listed_labels(data.dataset, label)
        if of_all is None or len(of_all) != len(data.dataset):
            return None
        return np.asarray(np.take(of_all, np.asarray(data.indices, int), axis=0))
    for name in ("targets", "labels"):  # as in torchvision
        listed: Any = getattr(data, name, None)
        if hasattr(listed, "detach"):
            return np.asarray(listed.numpy(force=True))
        if isinstance(listed, list) or hasattr(listed, "dtype"):
            return np.asarray(listed)
    return None
