"""Understands the data of a ``TorchTask``: arrays, tensors, a ``Dataset``, or data for each client.

A ``Dataset`` is not read into memory, because its items may be large, or change at random. The rest
of Fluffle sees it as a pair (x, y), in which x has the items' positions and y their labels. For the
rows of a study with files, the pair has the table's other cells.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.client_data import ClientData, Rows
from fluffle.worker.data.concatenation import joined_examples, warn_if_pair
from fluffle.worker.data.declared_classes import owners_among
from fluffle.worker.data.description import Described, Description, with_description
from fluffle.worker.data.nested_arrays import (
    Examples,
    check_sized,
    count_examples,
    leaves,
    map_structure,
)
from fluffle.worker.data.pairing import names_in_training
from fluffle.worker.tasks.torch.datasets import described_items, identities_in
from fluffle.worker.tasks.torch.labels import Place, is_of_hugging_face
from fluffle.worker.tasks.torch.loaders import Loader, unwrap_loaders
from fluffle.worker.type_aliases import Leaf

#: A client's list of items cannot be told from one item with many parts.
LISTS_OF_CLIENTS = " For clients with a list of items each, pass a dict: dict(enumerate(clients))."


@dataclass(frozen=True)
class TorchExamples:
    """The training examples, the test examples or the validation examples of a task."""

    examples: Examples
    #: The ``Dataset`` that has the examples, in the same order. None: x has the inputs.
    items: Any = None
    #: The number of each example's client, if the data name their clients.
    owners: NDArray[Any] | None = None
    #: The clients' names, in the order of their numbers.
    clients: tuple[str, ...] = ()
    #: The data as the task has returned them, with data sets in the place of loaders.
    given: Any = None
    #: Whether the arrays are those of a ``TensorDataset``, whose items an own ``collate`` gets.
    is_of_tensors: bool = False
    loader: Loader | None = None
    #: The data with their loaders. In ``given``, a list of loaders has become a dict.
    returned: Any = None


def part_of(
    data: Any, source: str, label: Place | None = None, compared: bool = False
) -> TorchExamples:
    """Returns these data as a ``TorchExamples``.

    source: their name in errors. label: where the user says that an item has its label.
    compared: whether the collators of the clients' loaders are known to be equal.
    """
    given, loader = unwrap_loaders(data, source, compared)
    return replace(_part_of(given, source, label), given=given, loader=loader, returned=data)


def _part_of(data: Any, source: str, label: Place | None) -> TorchExamples:
    from torch.utils.data import IterableDataset, TensorDataset

    if isinstance(data, ClientData):
        return TorchExamples(data.examples, owners=data.owners, clients=data.clients)
    rows = getattr(data, "__dict__", {}).get("data")
    if isinstance(rows, Rows) and _is_dataset(data) and len(data) == len(rows) and rows.is_intact:
        return replace(_part_of(rows.source, source, label), items=data)
    if isinstance(data, Described):
        arrays = map_structure(_array, data.x), map_structure(_array, data.y)
        return TorchExamples(with_description(*arrays, description_of(data)))
    if by_client := _by_client(data):
        if "train" in by_client:
            raise UserError(
                f"{source} is a dict of {', '.join(by_client)}. Choose one, as in data['train']."
            )
        warn_if_pair(data, source)
        parts = {
            name: _part_of(own, f"{source}[{name!r}]", label) for name, own in by_client.items()
        }
        return _joined(parts, source)
    if type(data) is TensorDataset and len(data.tensors) == 2 and label not in (0, -2):
        return TorchExamples(Examples(*map(_array, data.tensors)), is_of_tensors=True)
    if _is_pair(data):
        check_sized(data[0], data[1], source)
        try:
            return TorchExamples(Examples(*(map_structure(_array, one) for one in data)))
        except ValueError as error:
            raise UserError(
                f"{source} is read as a pair (x, y), but its examples differ in shape. Give them "
                f"one size.{LISTS_OF_CLIENTS}"
            ) from error
    if isinstance(data, IterableDataset) or not (_is_dataset(data) or isinstance(data, list)):
        kind = "nothing" if data is None else f"a {type(data).__name__}"
        if isinstance(data, Mapping):
            kind = "a dict with a bare array" if data else "an empty dict"
        raise UserError(
            f"{source} is {kind}, but must be a pair (x, y), a Dataset with __len__ and "
            "__getitem__, a DataLoader, a list of items, or a dict with one of these for each "
            "client. For an array x without targets, pass DataLoader(x, batch_size)."
        )
    return TorchExamples(described_items(data, with_tensors(data), source, label), items=data)


def with_tensors(items: Any) -> Any:
    """Returns the same object, unless it is or joins data sets of Hugging Face without a format.
    Their items have lists and pictures, which PyTorch's default ``collate`` cannot stack.
    """
    from torch.utils.data import ConcatDataset

    if type(items) is ConcatDataset:
        parts = [*map(with_tensors, items.datasets)]
        is_same = all(new is old for new, old in zip(parts, items.datasets, strict=True))
        return items if is_same else ConcatDataset(parts)
    has_no_format = is_of_hugging_face(items) and items.format["type"] is None
    return items.with_format("torch") if has_no_format else items


def clients_of(data: Any) -> tuple[str, ...]:
    """Returns the names of the clients that these data have, without reading an example."""
    if isinstance(data, ClientData):
        # A split by groups may have held out all examples of a client.
        present = set() if data.owners is None else {*np.unique(data.owners)}
        return tuple(name for number, name in enumerate(data.clients) if number in present)
    return tuple(name for name, own in _by_client(data).items() if not _is_empty(own))


def owners_as_in(train: TorchExamples, test: TorchExamples) -> NDArray[Any] | None:
    """Returns the owner of each test example. Owners have the same numbers as in ``train``."""
    if train.owners is None or test.owners is None:
        return None
    renamed = names_in_training(_clients_in(train), _clients_in(test))
    names = [renamed.get(name, name) for name in test.clients]
    return owners_among(train.clients, names, test.owners)


def _clients_in(part: TorchExamples) -> Any:
    """Returns the list or dict of the clients, which also has those without examples."""
    return part.returned if isinstance(part.returned, list | tuple | Mapping) else part


def _by_client(data: Any) -> dict[str, Any]:
    """Returns each client's data by its name, or {} if the data are not divided among clients."""
    if isinstance(data, Mapping) and not any(hasattr(own, "dtype") for own in data.values()):
        return {str(name): own for name, own in data.items()}
    if isinstance(data, list | tuple) and all(map(_has_items, data)):
        return {str(number): own for number, own in enumerate(data)}
    return {}


def _is_dataset(data: Any) -> bool:
    is_array = hasattr(data, "dtype") or hasattr(data, "iloc")
    if is_array or isinstance(data, Mapping | list | tuple | str):
        return False
    return hasattr(data, "__len__") and hasattr(data, "__getitem__")


def _has_items(data: Any) -> bool:
    """Returns whether this is a data set, and not one item with parts by name, such as a graph."""
    from torch.utils.data import Dataset

    if not _is_dataset(data):
        return False
    if isinstance(data, Dataset) or is_of_hugging_face(data) or not len(data):
        return True
    try:
        data[0]
    except LookupError, TypeError, AttributeError:
        return False
    return True


def _is_pair(data: Any) -> bool:
    """Returns whether this is (x, y), and not a list that has two items."""
    if not (isinstance(data, tuple | list) and len(data) == 2):
        return False
    first, second = data
    is_array = hasattr(first, "shape") or isinstance(first, list)
    if isinstance(data, tuple) or is_array or type(first) is not type(second):
        return True
    if not isinstance(first, Mapping | tuple):
        return False
    lengths = {tuple(getattr(one, "shape", ()))[:1] for one in (*leaves(first), *leaves(second))}
    return len(lengths) == 1 and () not in lengths


def _is_empty(data: Any) -> bool:
    if _is_pair(data):
        with suppress(TypeError):  # check_sized refuses it when the data are read
            return count_examples(data[1]) == 0
    return (_is_dataset(data) or isinstance(data, list)) and len(data) == 0


def _array(values: Leaf) -> Leaf:
    """Returns a tensor as an array that shares its memory, if possible. Other values stay."""
    if not hasattr(values, "detach"):
        return np.asarray(values) if isinstance(values, list) else values
    is_bfloat16 = str(values.dtype) == "torch.bfloat16"
    return (values.float() if is_bfloat16 else values).numpy(force=True)


def _joined(parts: Mapping[str, TorchExamples], source: str) -> TorchExamples:
    """Returns the examples of all clients as one part. A client without examples is left out."""
    from torch.utils.data import ConcatDataset

    each = {name: part.examples for name, part in parts.items()}
    parts = {name: part for name, part in parts.items() if count_examples(part.examples.y)}
    datasets = [part.items for part in parts.values() if part.items is not None]
    if 0 < len(datasets) < len(parts):
        raise UserError(f"{source}: give each client a Dataset, or each client a pair (x, y)")
    examples, owners = joined_examples(each, source)
    joined = TorchExamples(examples, owners=owners, clients=tuple(parts))
    if not datasets:
        return replace(joined, is_of_tensors=all(one.is_of_tensors for one in parts.values()))
    about = description_of(examples)
    if about.identities is None:  # the positions replace the cells of a study's rows
        about = Description(identities=identities_in(owners, np.arange(len(owners))))
    positions = with_description(np.arange(len(owners)), examples.y, about)
    return replace(joined, examples=positions, items=ConcatDataset(datasets))
