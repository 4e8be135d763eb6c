"""Makes the batches of a task's examples. Arrays are indexed directly, without a ``DataLoader``."""

from __future__ import annotations

import copy
import dataclasses
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from fluffle.base.sizes import MIB
from fluffle.schemas import UserError
from fluffle.worker.aliases import Nested
from fluffle.worker.data.structure import count_of, leaves, mapped
from fluffle.worker.engines.torch.tensors import tensor_of
from fluffle.worker.tasks.by_client import Indices
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.tasks.torch.data import target_key
from fluffle.worker.tasks.torch.task import TorchTask, has_step, part_read

#: Arrays are converted and copied to the device for several batches at once, up to this size.
_AT_ONCE_BYTES = 4 * MIB


class Form(NamedTuple):
    """How inputs and targets lie in a batch as the task has made it."""

    #: Whether the batch is a dict, and the key of its target.
    is_dict: bool = False
    key: str | None = None
    #: The number of parts of a batch that is a sequence. The last of several parts is the target.
    parts: int = 2
    #: The batch itself if it is a dict with methods of its own, as from a tokenizer.
    own_dict: UserDict[str, Any] | None = None


class TorchBatch(NamedTuple):
    """The examples of one step, as tensors on the device. Algorithms read it as a ``Batch``."""

    x: Nested
    #: None if the examples have no targets.
    y: Nested
    weight: None = None
    form: Form = Form()

    def as_given(self, x: Nested) -> Any:
        """Returns the batch in the form of the task's data, with these inputs."""
        if self.form.is_dict:
            items = x if self.form.key is None else {**x, self.form.key: self.y}
            if self.form.own_dict is None or not isinstance(items, dict):
                return items
            given = copy.copy(self.form.own_dict)
            given.data = items
            return given
        if self.form.parts == 0:
            return x
        inputs = x if self.form.parts > 2 else (x,)
        return inputs if self.form.parts == 1 else (*inputs, self.y)


class Batches:
    """The examples of ``dataset()``, ``test()`` or ``validation()``."""

    def __init__(self, task: TorchTask, part: str, device: torch.device, model: nn.Module) -> None:
        """Raises: UserError if the examples are not numbers."""
        self._task = task
        self._device = device
        #: Floating-point inputs get the dtype of the model's weights, as NumPy prefers float64.
        self._dtype = next((p.dtype for p in model.parameters() if p.is_floating_point()), None)
        x, y = examples_of(task, part)
        self._x = mapped(np.asarray, x)
        self._y = mapped(np.asarray, y)
        self._items = part_read(task, part).items
        arrays = [*leaves(self._x), *leaves(self._y)]
        self._example_bytes = max(1, sum(array[:1].nbytes for array in arrays))
        if any(array.dtype.kind in "OSUT" for array in arrays):
            raise UserError(
                f"{part}() has text or objects, but a tensor needs numbers. Convert them, or "
                "return a Dataset and write collate()."
            )

    def __len__(self) -> int:
        return count_of(self._y)

    def of(self, indices: Indices, size: int) -> Iterator[tuple[int, TorchBatch]]:
        """Yields these examples in batches of this size, each after its number of examples."""
        if self._items is not None:
            for chosen in _pieces(indices, size):
                yield len(chosen), self.take(chosen)
            return
        batches_at_once = max(1, _AT_ONCE_BYTES // (size * self._example_bytes))
        for chosen in _pieces(indices, batches_at_once * size):
            x, y, *_ = self.take(chosen)
            sizes = map(len, _pieces(chosen, size))
            yield from zip(sizes, map(TorchBatch, _cut(x, size), _cut(y, size)), strict=True)

    def take(self, indices: Indices) -> TorchBatch:
        """Returns the examples with these indices as a batch."""
        if self._items is None:
            x = mapped(lambda array: tensor_of(array[indices]), self._x)
            y = mapped(lambda array: tensor_of(array[indices]), self._y)
            form = Form()
        else:
            x, y, form = _split(self._task.collate(_read(self._items, indices.tolist())))
        return TorchBatch(self._moved(self._input, x), self._moved(self._target, y), form=form)

    def _moved(self, convert: Callable[[torch.Tensor], torch.Tensor], value: Any) -> Any:
        """Converts each tensor in a value, and so moves it to the device. An object with a method
        ``to``, such as a graph, moves itself. Other things, such as texts, stay as they are.
        """
        if isinstance(value, torch.Tensor):
            return convert(value)
        moved = partial(self._moved, convert)
        if isinstance(value, Mapping):
            return {key: moved(one) for key, one in value.items()}
        if callable(getattr(value, "to", None)):
            return value.to(self._device)
        if isinstance(value, list | tuple):
            return getattr(value, "_make", type(value))(map(moved, value))
        if dataclasses.is_dataclass(value):
            value = copy.copy(value)
            for field in dataclasses.fields(value):  # it may be frozen
                object.__setattr__(value, field.name, moved(getattr(value, field.name)))
        return value

    def _input(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.to(self._device, self._dtype if tensor.is_floating_point() else None)

    def _target(self, tensor: torch.Tensor) -> torch.Tensor:
        """PyTorch's losses take classes only as int64, and numbers as float32 or float64."""
        if tensor.is_floating_point():
            dtype = torch.float64 if self._dtype == torch.float64 else torch.float32
        elif tensor.dtype == torch.bool and has_step(self._task):
            dtype = torch.bool  # it may be a mask, which as integers would select other rows
        else:
            dtype = torch.int64
        return tensor.to(self._device, dtype)


def _pieces(indices: Indices, size: int) -> Iterator[Indices]:
    return (indices[start : start + size] for start in range(0, len(indices), size))


def _read(items: Any, places: list[int]) -> list[Any]:
    if callable(getattr(items, "__getitems__", None)):  # as in a DataLoader
        return list(items.__getitems__(places))
    return [items[place] for place in places]


def _split(batch: Any) -> tuple[Nested, Nested, Form]:
    """Returns the inputs and the targets of a batch."""
    if isinstance(batch, Mapping):
        key = target_key(batch)
        inputs = {name: value for name, value in batch.items() if name != key}
        form = Form(is_dict=True, key=key, own_dict=batch if isinstance(batch, UserDict) else None)
        return inputs, None if key is None else batch[key], form
    if not isinstance(batch, list | tuple):
        return batch, None, Form(parts=0)
    form = Form(parts=len(batch))
    if len(batch) == 1:
        return batch[0], None, form
    return batch[0] if len(batch) == 2 else tuple(batch[:-1]), batch[-1], form


def _cut(value: Nested, size: int) -> Any:
    """Returns tensors in batches of this size. A model may change a batch in place."""
    if isinstance(value, torch.Tensor):
        return value.unsafe_split(size)  # with ``split``, autograd would tie the batches together
    parts = value.values() if isinstance(value, Mapping) else value
    batches = zip(*(_cut(part, size) for part in parts), strict=True)
    if isinstance(value, Mapping):
        return (dict(zip(value, batch, strict=True)) for batch in batches)
    return map(type(value), batches)
