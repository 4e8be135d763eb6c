"""Understands the data of ``keras_task``: with or without targets, and for all clients or each."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.batched_sources import (
    NoBatches,
    are_batches,
    batches_to_arrays,
    have_only_inputs,
)
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.concatenation import joined_examples, warn_if_pair
from fluffle.worker.data.nested_arrays import (
    Examples,
    about_weights,
    check_sized,
    count_examples,
    no_targets,
    targets_or_none,
)


class KerasExamples(NamedTuple):
    """The training examples or the test examples."""

    #: What a task's ``dataset()`` may return.
    examples: Any
    #: The number of each example's client, if the data name their clients.
    owners: NDArray[Any] | None = None
    #: The clients' names, in the order of their numbers.
    clients: tuple[str, ...] = ()


def lacks_targets(examples: Any) -> bool:
    """Returns whether the examples of a ``KerasExamples`` have only inputs."""
    return isinstance(examples, Examples) and targets_or_none(examples.y) is None


def part_of(data: Any, source: str) -> KerasExamples:
    """Returns these data as a ``KerasExamples``. source: their name in errors."""
    if isinstance(data, ClientData):
        return KerasExamples(data.examples, data.owners, data.clients)
    if are_batches(data):
        # The run reads batches with targets, because a stored run decides about their order.
        if not have_only_inputs(data, source):
            return KerasExamples(data)
        return KerasExamples(batches_to_arrays(data, source, lambda: data, only_inputs=True))
    if _is_pair(data) and data[1] is None:
        check_sized(data[0], None, source)
        return KerasExamples(Examples(data[0], no_targets(data[0])))
    if hasattr(data, "x") and hasattr(data, "y"):
        return KerasExamples(data)
    if getattr(data, "shape", ()):
        return KerasExamples(Examples(data, no_targets(data)))
    if clients := by_client(data):
        warn_if_pair(data, source)
        return _joined(clients, source)
    if isinstance(data, list | Mapping):
        raise UserError(
            f"{source} is a {type(data).__name__} whose entries may be clients, inputs or "
            "examples. Pass a tuple (x, y), or (x, None) without targets. For clients, pass a dict "
            f"with such a tuple for each, or owners=.{about_weights(data)}"
        )
    return KerasExamples(data)


def _is_pair(data: Any) -> bool:
    return isinstance(data, tuple) and len(data) == 2


def by_client(data: Any) -> dict[str, Any]:
    """Returns each client's data by its name, or {} if the data are not divided among clients."""
    if isinstance(data, Mapping) and not any(hasattr(own, "shape") for own in data.values()):
        return {str(name): own for name, own in data.items()}
    if isinstance(data, list | tuple) and all(map(are_batches, data)):
        return {str(number): own for number, own in enumerate(data)}
    return {}


def _joined(clients: Mapping[str, Any], source: str) -> KerasExamples:
    """Returns the examples of all clients as one part. A client without examples is left out."""
    if "train" in clients:
        raise UserError(
            f"{source} is a dict of {', '.join(clients)}. Choose one, as in data['train']."
        )
    parts = {}
    for name, own in clients.items():
        try:
            parts[name] = _of_client(own, f"{source}[{name!r}]")
        except NoBatches:
            parts[name] = Examples([], [])
    examples, owners = joined_examples(parts, source)
    return KerasExamples(examples, owners, description_of(examples).clients)


def _of_client(data: Any, source: str) -> Examples:
    found = part_of(data, source).examples
    if are_batches(found):
        found = batches_to_arrays(data, source, lambda: data)
    if not _is_pair(found):
        raise UserError(
            f"{source} is a {type(data).__name__}, but must be a pair (x, y), a tf.data.Dataset, "
            f"a PyDataset or a DataLoader.{about_weights(data)}"
        )
    check_sized(found[0], found[1], source)
    in_x, in_y = map(count_examples, found)
    if in_x != in_y:
        raise UserError(f"{source}: {in_x} examples in x, but {in_y} in y")
    return found if isinstance(found, Examples) else Examples(*found)
