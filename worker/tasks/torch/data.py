"""Understands the data of a ``TorchTask``: arrays, tensors, a ``Dataset``, or data for each client.

A ``Dataset`` is not read into memory, because its items may be large, or change at random. The rest
of Fluffle sees it as a pair (x, y), in which x has the items' positions and y their labels.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.aliases import Leaf, Nested
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.declared import columns_of, reordered
from fluffle.worker.data.origins import Origin, note, origin_of
from fluffle.worker.data.structure import Examples, count_of, mapped

#: If an item is a dict, the first of these keys that it has is its target.
_TARGET_KEYS = ("labels", "label", "target", "y")
#: How many items are read to check that a data set's list of labels belongs to its items.
_COMPARED = 16


@dataclass(frozen=True)
class Part:
    """The training examples, the test examples or the validation examples of a task."""

    examples: Examples
    #: The ``Dataset`` to which the positions in ``examples.x`` refer. None: x has the inputs.
    items: Any = None
    #: The number of each example's client, if the data name their clients.
    owners: NDArray[Any] | None = None
    #: The clients' names, in the order of their numbers.
    clients: tuple[str, ...] = ()


def part_of(data: Any, source: str) -> Part:
    """Returns these data as a ``Part``. source: their name in errors. Raises: UserError."""
    from torch.utils.data import DataLoader, IterableDataset, TensorDataset

    if isinstance(data, ClientData):
        return Part(data.examples, owners=data.owners, clients=data.clients)
    if isinstance(data, DataLoader):
        raise UserError(
            f"{source} is a DataLoader, but Fluffle makes the batches itself, with "
            "training.batch_size. Pass the loader's Dataset, and its collate_fn as collate."
        )
    if by_client := _by_client(data):
        if "train" in by_client:
            raise UserError(
                f"{source} is a dict of {', '.join(by_client)}. Choose one, as in data['train']."
            )
        parts = {name: part_of(own, f"{source}[{name!r}]") for name, own in by_client.items()}
        return _joined(parts, source)
    if type(data) is TensorDataset and len(data.tensors) == 2:
        data = data.tensors
    if isinstance(data, tuple | list) and len(data) == 2:
        return Part(Examples(mapped(_array, data[0]), mapped(_array, data[1])))
    if isinstance(data, IterableDataset) or not _is_dataset(data):
        kind = "nothing" if data is None else f"a {type(data).__name__}"
        raise UserError(
            f"{source} is {kind}, but must be a pair (x, y), a Dataset with __len__ and "
            "__getitem__, or a dict with one of these for each client"
        )
    if _is_of_hugging_face(data) and data.format["type"] is None:
        data = data.with_format("torch")
    return Part(Examples(np.arange(len(data)), _labels_of(data)), items=data)


def clients_of(data: Any) -> tuple[str, ...]:
    """Returns the names of the clients that these data have, without reading an example."""
    if isinstance(data, ClientData):
        return data.clients
    return tuple(name for name, own in _by_client(data).items() if not _is_empty(own))


def owners_as_in(train: Part, test: Part) -> NDArray[Any] | None:
    """Returns the owner of each test example. Owners have the same numbers as in ``train``."""
    if train.owners is None or test.owners is None:
        return None
    place = {name: number for number, name in enumerate(train.clients)}
    numbers = np.array([place.get(name, -1) for name in test.clients], np.int32)
    return np.take(numbers, test.owners)


def target_key(item: Mapping[str, Any]) -> str | None:
    """Returns the key of the target in an item or a batch that is a dict, or None."""
    return next((key for key in _TARGET_KEYS if key in item), None)


def _by_client(data: Any) -> dict[str, Any]:
    """Returns each client's data by its name, or {} if the data are not divided among clients."""
    if isinstance(data, Mapping) and not any(hasattr(own, "dtype") for own in data.values()):
        return {str(name): own for name, own in data.items()}
    if isinstance(data, list | tuple) and all(map(_is_dataset, data)):
        return {str(number): own for number, own in enumerate(data)}
    return {}


def _is_dataset(data: Any) -> bool:
    is_array = hasattr(data, "dtype") or hasattr(data, "iloc")
    if is_array or isinstance(data, Mapping | list | tuple | str):
        return False
    return hasattr(data, "__len__") and hasattr(data, "__getitem__")


def _is_of_hugging_face(data: Any) -> bool:
    return hasattr(data, "column_names") and hasattr(data, "with_format")


def _is_empty(data: Any) -> bool:
    if isinstance(data, tuple | list) and len(data) == 2:
        return count_of(data[1]) == 0
    return _is_dataset(data) and len(data) == 0


def _array(values: Leaf) -> Leaf:
    """Returns a tensor as an array that shares its memory, if possible. Other values stay."""
    if not hasattr(values, "detach"):
        return np.asarray(values) if isinstance(values, list) else values
    is_bfloat16 = str(values.dtype) == "torch.bfloat16"
    return (values.float() if is_bfloat16 else values).numpy(force=True)


def _joined(parts: Mapping[str, Part], source: str) -> Part:
    """Returns the examples of all clients as one part. A client without examples is left out."""
    from torch.utils.data import ConcatDataset

    parts = {name: part for name, part in parts.items() if count_of(part.examples.y)}
    if not parts:
        raise UserError(f"{source}: none of these clients has an example")
    datasets = [part.items for part in parts.values() if part.items is not None]
    if 0 < len(datasets) < len(parts):
        raise UserError(f"{source}: give each client a Dataset, or each client a pair (x, y)")
    first = next(iter(parts.values())).examples
    try:
        alike = [_like(first, one.examples, f"{source}[{name!r}]") for name, one in parts.items()]
        examples = mapped(lambda *arrays: np.concatenate(arrays), *alike)
    except UserError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(f"{source}: the clients' examples differ in shape ({error})") from None
    note(Origin(columns=columns_of(first.x)), examples["x"])
    note(Origin(classes=_common_classes(parts, source), columns=columns_of(first.y)), examples["y"])
    sizes = [count_of(part.examples.y) for part in parts.values()]
    owners = np.repeat(np.arange(len(sizes), dtype=np.int32), sizes)
    joined = Part(Examples(**examples), owners=owners, clients=tuple(parts))
    if not datasets:
        return joined
    positions = Examples(np.arange(len(owners)), joined.examples.y)
    return replace(joined, examples=positions, items=ConcatDataset(datasets))


def _common_classes(parts: Mapping[str, Part], source: str) -> tuple[str, ...]:
    """Returns the names of the classes, or (). Raises: UserError if clients number them
    differently, as happens when each file is read by itself and one lacks a class.
    """
    known = {name: origin_of(part.examples.y).classes for name, part in parts.items()}
    fullest = max(known, key=lambda name: len(known[name]))
    for name, classes in known.items():
        if classes != known[fullest][: len(classes)]:
            raise UserError(
                f"{source}: {name} numbers its classes as {', '.join(classes)}, but {fullest} as "
                f"{', '.join(known[fullest])}. Read all files with the same classes=[…]."
            )
    return known[fullest]


def _like(first: Examples, own: Examples, source: str) -> Nested:
    """Returns a client's examples with the columns in the order of the first client. Raises:
    UserError if they have other columns.
    """
    return mapped(partial(reordered, source=source), own._asdict(), first._asdict())


def _labels_of(data: Any) -> NDArray[Any]:
    """Returns the label of each item, shape (items,). If an item's target is not one number, the
    result has the shape (items, 0).
    """
    count = len(data)
    if not count or _label_of(data[0]) is None:
        return np.zeros((count, 0), np.int64)
    listed = _listed_labels(data)
    if listed is not None and listed.shape == (count,):
        places: list[int] = np.linspace(0, count - 1, min(count, _COMPARED), dtype=int).tolist()
        if all(_label_of(data[place]) == listed[place] for place in places):
            return listed
    labels = [_label_of(data[place]) for place in range(count)]
    return np.zeros((count, 0), np.int64) if None in labels else np.array(labels)


def _label_of(item: Any) -> float | None:
    """Returns an item's target if it is one number."""
    target: Any = None
    if isinstance(item, Mapping) and (key := target_key(item)):
        target = item[key]
    elif isinstance(item, Sequence) and len(item) > 1:
        target = item[-1]
    if hasattr(target, "shape") and np.prod(np.shape(target)) == 1:
        target = target.item()
    return target if isinstance(target, int | float) else None


def _listed_labels(data: Any) -> NDArray[Any] | None:
    """Returns the labels that a data set seems to know without reading its items, or None."""
    if _is_of_hugging_face(data):
        key = target_key(dict.fromkeys(data.column_names))
        return None if key is None else np.asarray(data.with_format("numpy")[key][:])
    if hasattr(data, "indices") and hasattr(data, "dataset"):  # a Subset
        of_all = _listed_labels(data.dataset)
        if of_all is None or len(of_all) != len(data.dataset):
            return None
        return np.take(of_all, np.asarray(data.indices, int), axis=0)
    for name in ("targets", "labels"):  # as in torchvision
        listed = getattr(data, name, None)
        if isinstance(listed, list) or hasattr(listed, "dtype"):
            return np.asarray(_array(listed))
    return None
