"""Moves the tensors of a task's own functions to the device, such as a loss's class weights."""

import copy
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import nn

from fluffle.worker.tasks.redirection import Twins
from fluffle.worker.tasks.torch.task import TorchTask


def move_members(task: TorchTask, device: torch.device, kept: Twins | None = None) -> None:
    """Give this task moved copies, so that ``self.loss`` also works in its ``step``. The user's
    objects stay where they are. kept: the parts of the model, which a loss may hold.
    """
    for name in ("loss", "augment", "preprocess"):
        member = getattr(task, name)
        if (there := copy_on_device(member, device, kept)) is not member:
            setattr(task, name, there)


def copy_on_device(value: Any, device: torch.device, kept: Twins | None = None) -> Any:
    """Returns a copy of a tensor, a module or a ``partial`` whose tensors are on the device.
    Returns the value itself if it has nothing to move.
    """
    if isinstance(value, torch.Tensor):
        return value.to(device)
    if isinstance(value, nn.Module):
        tensors = chain(value.parameters(), value.buffers())
        if all(tensor.device.type == device.type for tensor in tensors):
            return value
        return copy.deepcopy(value, {**(kept or {})}).to(device)
    if not isinstance(value, partial):
        return value
    function, *arguments = (copy_on_device(one, device) for one in (value.func, *value.args))
    keywords = {key: copy_on_device(one, device) for key, one in value.keywords.items()}
    before = (value.func, *value.args, *value.keywords.values())
    after = (function, *arguments, *keywords.values())
    if all(old is new for old, new in zip(before, after, strict=True)):
        return value
    return partial(function, *arguments, **keywords)
