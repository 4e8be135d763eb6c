"""Makes the batches of a task's examples. Arrays are indexed directly, without a ``DataLoader``."""

import copy
import dataclasses
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fluffle.base.global_random import temporary_seed
from fluffle.base.sizes import MIB
from fluffle.schemas import UserError
from fluffle.worker.data.nested_arrays import count_examples, leaves, map_structure
from fluffle.worker.engines.torch.data.held_out import held_out_items
from fluffle.worker.engines.torch.device.transfers import copy_to_device
from fluffle.worker.engines.torch.monai_support import reseed
from fluffle.worker.engines.torch.tensors import tensor_of
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.tasks.torch.data import with_tensors
from fluffle.worker.tasks.torch.labels import Place, label_place, part_at
from fluffle.worker.tasks.torch.loaders import refuse_nested
from fluffle.worker.tasks.torch.task import (
    TorchTask,
    collate_of,
    has_step,
    loaded_part,
    loading_of,
    uses_training_step,
)
from fluffle.worker.training.model_trainer import batches_of
from fluffle.worker.type_aliases import Nested

#: Arrays are converted and copied to the device for several batches at once, up to this size.
_AT_ONCE_BYTES = 4 * MIB


class Collated(NamedTuple):
    """A batch as the task has made it."""

    #: The whole batch, on the device.
    given: Any
    #: Where it has its label.
    label: Place | None
    #: The inputs and the targets of the ``TorchBatch``, before anybody has replaced them.
    x: Nested
    y: Nested


class TorchBatch(NamedTuple):
    """The examples of one step, as tensors on the device. Algorithms read it as a ``Batch``."""

    x: Nested
    #: In the dtypes that PyTorch's losses take. None if the examples have no targets.
    y: Nested
    weight: None = None
    collated: Collated | None = None


def given_targets(batch: TorchBatch) -> Nested:
    """Returns the targets as a ``DataLoader`` gives them, unless an algorithm has replaced them."""
    collated = getattr(batch, "collated", None)
    if collated is None or collated.label is None or batch.y is not collated.y:
        return batch.y
    return part_at(collated.given, collated.label)


def as_loader_batch(batch: TorchBatch, x: Nested) -> Any:
    """Returns the batch as a ``DataLoader`` gives it, with these inputs."""
    collated = batch.collated
    if collated is None:
        return [x, batch.y]
    if x is collated.x and batch.y is collated.y:
        return collated.given
    return _rebuild_batch(collated.given, collated.label, x, given_targets(batch))


class TorchBatches:
    """The examples of ``dataset()``, ``test()`` or ``validation()``."""

    def __init__(
        self,
        task: TorchTask,
        part: str,
        device: torch.device,
        model: nn.Module,
        training: bool = True,
    ) -> None:
        """Raises: UserError if the examples are not numbers."""
        self.part = part
        self._device = device
        self._label = loading_of(task).label
        self._has_step = has_step(task) or uses_training_step(task, model)
        #: Floating-point inputs get the dtype of the model's weights, as NumPy prefers float64.
        self._dtype = next((p.dtype for p in model.parameters() if p.is_floating_point()), None)
        x, y = examples_of(task, part)
        self._x = map_structure(np.asarray, x)
        self._y = map_structure(np.asarray, y)
        self.source = loaded_part(task, part)
        own = collate_of(task, part, training)
        if not own:
            refuse_nested(self.source.items, f"{part}()")
        self.collate = own or partial(TorchTask.collate, task)
        items = held_out_items(task) if part == "dataset" and not training else self.source.items
        self.items = items if own else with_tensors(items)
        if own and self.source.is_of_tensors:
            self.items = TensorDataset(tensor_of(self._x), tensor_of(self._y))
        arrays = [*leaves(self._x), *leaves(self._y)]
        self._example_bytes = max(1, sum(array[:1].nbytes for array in arrays))
        if any(array.dtype.kind in "OSUT" for array in arrays):
            raise UserError(
                f"{part}() has text or objects, but a tensor needs numbers. Convert them, or "
                "return a Dataset and write collate()."
            )

    def __len__(self) -> int:
        return count_examples(self._y)

    def of(self, indices: Indices, size: int) -> Iterator[tuple[int, TorchBatch]]:
        """Yields these examples in batches of this size, each after its number of examples."""
        if self.items is not None:
            for chosen in batches_of(indices, size=size):
                yield len(chosen), self.take(chosen)
            return
        batches_at_once = max(1, _AT_ONCE_BYTES // (size * self._example_bytes))
        for chosen in batches_of(indices, size=batches_at_once * size):
            x, y = self._moved_parts(*self._rows(chosen))
            parts = zip(
                batches_of(chosen, size=size),
                _split_batches(x, size),
                _split_batches(y, size),
                strict=True,
            )
            for own, inputs, targets in parts:
                yield len(own), self._batch([inputs, targets], 1, inputs)

    def sample(self, count: int) -> Indices:
        """Returns up to so many examples, always the same, and among them some of rare labels."""
        order = np.random.default_rng(0).permutation(len(self)).astype(np.int32)
        if getattr(self._y, "ndim", 0) != 1:
            return order[:count]
        _, firsts, sizes = np.unique(self._y[order], return_index=True, return_counts=True)
        rare = firsts[sizes.argsort(kind="stable")[: count // 2]]
        return np.concatenate([order[rare], np.delete(order, rare)])[:count]

    def take(self, indices: Indices, seeds_items: bool = False) -> TorchBatch:
        """Returns these examples as a batch. seeds_items: whether an item's random transforms are
        the same in every batch.
        """
        if self.items is None:
            x, y = self._moved_parts(*self._rows(indices))
            return self._batch([x, y], 1, x)
        read = self._read_seeded if seeds_items else self._read
        made = self.collate(read(indices.tolist()))
        label = label_place(made, self._label)
        first = _inputs_of(made, label)
        x, y = self._moved_parts(first, None if label is None else part_at(made, label))
        given = _rebuild_batch(made, label, x, y)
        if self._has_step and isinstance(given, list | tuple):  # it may have further parts
            given = self._moved(self._unchanged, given)
        return self._batch(given, label, x)

    def _read(self, places: list[int]) -> Any:
        """Returns what a ``DataLoader`` gives its ``collate_fn``."""
        reseed(self.items, places)
        if not callable(getattr(self.items, "__getitems__", None)):
            return [self.items[place] for place in places]
        read = self.items.__getitems__(places)
        return list(read) if isinstance(read, Iterator) else read

    def _read_seeded(self, places: list[int]) -> Any:
        items = []
        for place in places:
            with temporary_seed(place):
                read = self._read([place])
                if not (isinstance(read, list) and len(read) == 1):  # it is a whole batch
                    return self._read(places)
            items += read
        return items

    def _rows(self, indices: Indices) -> tuple[Nested, Nested]:
        x = map_structure(lambda array: tensor_of(array[indices]), self._x)
        return x, map_structure(lambda array: tensor_of(array[indices]), self._y)

    def _moved_parts(self, x: Nested, y: Nested) -> tuple[Nested, Nested]:
        """Without a ``step``, Fluffle calls the model, and so chooses the dtype of its inputs."""
        x = self._moved(self._unchanged if self._has_step else self._input, x)
        return x, self._moved(self._unchanged, y)

    def _batch(self, given: Any, label: Place | None, x: Nested) -> TorchBatch:
        y = None if label is None else self._moved(self._target, part_at(given, label))
        return TorchBatch(x, y, collated=Collated(given, label, x, y))

    def _moved(self, convert: Callable[[torch.Tensor], torch.Tensor], value: Any) -> Any:
        """Converts each tensor in a value, and so moves it to the device. An object with a method
        ``to``, such as a graph, moves itself. Other things, such as texts, stay as they are.
        """
        if isinstance(value, torch.Tensor):
            return convert(value)
        moved = partial(self._moved, convert)
        if isinstance(value, Mapping):
            return _mapping_like(value, {key: moved(one) for key, one in value.items()})
        if callable(getattr(value, "to", None)):
            return value.to(self._device)
        if isinstance(value, list | tuple):
            return getattr(value, "_make", type(value))(map(moved, value))
        if dataclasses.is_dataclass(value):
            value = copy.copy(value)
            for field in dataclasses.fields(value):  # it may be frozen
                object.__setattr__(value, field.name, moved(getattr(value, field.name)))
        return value

    def _unchanged(self, tensor: torch.Tensor) -> torch.Tensor:
        lacks_dtype = self._device.type == "mps" and tensor.dtype == torch.float64
        return copy_to_device(tensor, self._device, torch.float32 if lacks_dtype else None)

    def _input(self, tensor: torch.Tensor) -> torch.Tensor:
        return copy_to_device(
            tensor, self._device, self._dtype if tensor.is_floating_point() else None
        )

    def _target(self, tensor: torch.Tensor) -> torch.Tensor:
        """PyTorch's losses take classes only as int64, and numbers as float32 or float64."""
        if tensor.is_floating_point():
            dtype = torch.float64 if self._dtype == torch.float64 else torch.float32
        elif tensor.dtype == torch.bool and self._has_step:
            dtype = torch.bool  # it may be a mask, which as integers would select other rows
        else:
            dtype = torch.int64
        return copy_to_device(tensor, self._device, dtype)


def _inputs_of(batch: Any, label: Place | None) -> Nested:
    """Returns a dict without its label, or the parts before the label. If there are none, returns
    those after it.
    """
    if isinstance(batch, Mapping):
        return {key: value for key, value in batch.items() if key != label}
    if not isinstance(batch, list | tuple):
        return batch
    parts = batch[1:] if label == 0 else batch[: label if isinstance(label, int) else None]
    return parts[0] if len(parts) == 1 else tuple(parts)


def _rebuild_batch(batch: Any, label: Place | None, x: Nested, y: Nested) -> Any:
    """Returns a batch of the same type and order, with these inputs and targets."""
    if isinstance(batch, Mapping):
        if label is None and not isinstance(x, Mapping):
            return x
        entries = {**x} if label is None else {**x, label: y}
        in_order = {key: entries[key] for key in batch if key in entries}
        return _mapping_like(batch, in_order | entries)
    if not isinstance(batch, list | tuple):
        return x
    if not isinstance(label, int):
        parts = [x] if len(batch) == 1 else [*x]
    elif label == 0:
        parts = [y, x] if len(batch) == 2 else [y, *x]
    else:
        parts = [*([x] if label == 1 else x), y, *batch[label + 1 :]]
    kind: Any = type(batch) if len(parts) == len(batch) else list
    return getattr(kind, "_make", kind)(parts)


def _mapping_like(mapping: Mapping[Any, Any], entries: dict[Any, Any]) -> Mapping[Any, Any]:
    """Returns the entries in a dict with the methods of ``mapping``, such as a tokenizer's."""
    if type(mapping) is dict:
        return entries
    has_same_keys = mapping.keys() == entries.keys()
    if has_same_keys and all(mapping[key] is value for key, value in entries.items()):
        return mapping
    if not isinstance(mapping, MutableMapping):
        return entries
    like = copy.copy(mapping)
    for key in mapping.keys() - entries.keys():
        del like[key]
    for key, value in entries.items():
        like[key] = value
    return like


def _split_batches(value: Nested, size: int) -> Any:
    """Returns tensors in batches of this size. A model may change a batch in place."""
    if isinstance(value, torch.Tensor):
        return value.unsafe_split(size)  # with ``split``, autograd would tie the batches together
    parts = value.values() if isinstance(value, Mapping) else value
    batches = zip(*(_split_batches(part, size) for part in parts), strict=True)
    if isinstance(value, Mapping):
        return (dict(zip(value, batch, strict=True)) for batch in batches)
    return map(type(value), batches)
