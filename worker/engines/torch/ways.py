"""The ways in which a task may get its batches. That of a ``DataLoader`` comes first."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from itertools import product
from typing import TypeVar

import torch
from torch import nn

from fluffle.base.generators import seeded
from fluffle.worker.engines.torch.batches import Way
from fluffle.worker.tasks.torch.data import with_tensors
from fluffle.worker.tasks.torch.labels import LABEL_KEYS
from fluffle.worker.tasks.torch.task import TorchTask, has_collate, has_step, loading_of, part_read

T = TypeVar("T")


def has_training_step(model: nn.Module) -> bool:
    """Returns whether the model has its loss in a method, as a LightningModule has."""
    return callable(getattr(model, "training_step", None))


def ways_of(task: TorchTask, part: str, model: nn.Module) -> list[Way]:
    """Returns the ways to try, in order. The later ones leave out columns, or are those of release
    0.3.0, on which a program may depend.
    """
    read = part_read(task, part)
    collates = has_collate(task)
    may_step = has_training_step(model) and not has_step(task) and task.loss is None
    unused = _unused_columns(task, part, model)

    def either(is_possible: bool) -> tuple[bool, ...]:
        return (False, True) if is_possible else (False,)

    choices = product(
        reversed(either(may_step)),
        either(bool(unused)),
        either(collates and with_tensors(read.items) is not read.items),
        either(collates and read.is_of_tensors and not _has_only_arrays(task)),
        either(has_step(task) or may_step),
    )
    return [
        Way(converts, formats, skips_collate, unused if drops else (), steps)
        for steps, drops, formats, skips_collate, converts in choices
        if steps or has_step(task) or not converts
    ]


def first_working(ways: list[T], attempt: Callable[[T], object]) -> T | None:
    """Returns the first way with which ``attempt`` raises no error."""
    for way in ways:
        try:
            attempt(way)
        except torch.OutOfMemoryError:
            raise
        except Exception:
            continue
        return way
    return None


def _has_only_arrays(task: TorchTask) -> bool:
    """Release 0.3.0 refused such a task if it had a ``collate``. A site may lack either part."""
    try:
        return all(part_read(task, part).items is None for part in ("dataset", "test"))
    except Exception:
        return False


def _unused_columns(task: TorchTask, part: str, model: nn.Module) -> tuple[str, ...]:
    """Returns the keys of an item that are neither its label nor arguments of the model."""
    items = part_read(task, part).items
    if items is None or not len(items):
        return ()
    with seeded(task.seed):
        item = items[0]
    if not isinstance(item, Mapping):
        return ()
    # An adapter of PEFT passes its arguments on.
    inner = getattr(model, "get_base_model", lambda: model)()
    try:
        taken = {*inspect.signature(inner.forward).parameters}
    except (TypeError, ValueError):  # as with TorchScript
        return ()
    if taken.isdisjoint(item):
        return ()
    taken |= {*LABEL_KEYS, "label_ids", str(loading_of(task).label)}
    return tuple(key for key in item if key not in taken)
