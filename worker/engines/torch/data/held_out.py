"""Keeps the random transforms of a training ``Dataset`` away from the held-out examples."""

import copy
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, Subset

from fluffle.base.global_random import temporary_seed
from fluffle.worker.data.dataset_members import members_of
from fluffle.worker.engines.torch.monai_support import reseed
from fluffle.worker.engines.torch.tensors import bytes_in
from fluffle.worker.tasks.task import sets_aside
from fluffle.worker.tasks.torch.labels import is_of_hugging_face
from fluffle.worker.tasks.torch.task import TorchTask, loaded_part

#: The number of items that are read twice. A rare random change leaves a few equal by chance.
_COMPARED = 16


def held_out_items(task: TorchTask) -> Any:
    """Returns the items of ``dataset()`` for evaluations. If they change at random, they get the
    transforms of the test items. Clients with different transforms keep their own.
    """
    items = loaded_part(task, "dataset").items
    with suppress(Exception):  # a site may have no test examples, and these may be of another form
        test = loaded_part(task, "test").items
        own, tested = ([one.data for one in members_of(data, "")] for data in (items, test))
        before, after = ({repr(_transforms(one)) for one in side} for side in (own, tested))
        is_one_kind = len({*map(type, own + tested)}) == len(before) == len(after) == 1
        transforms = _transforms(tested[0])
        if is_one_kind and transforms and _change_at_random(items):
            changed = _with_members(items, lambda member: _with_transforms(member, transforms))
            with temporary_seed(0):
                changed[0]
            return changed
    return items


def stay_random(task: TorchTask) -> bool:
    """Returns whether held-out items change at random, although the test items do not."""
    own, test = (loaded_part(task, part).items for part in ("dataset", "test"))
    if own is None or not sets_aside(task) or not _change_at_random(held_out_items(task)):
        return False
    return test is None or not _change_at_random(test)


def _change_at_random(items: Any) -> bool:
    """Returns whether two readings of an item differ."""

    def read(place: int, seed: int) -> tuple[bytes, ...]:
        with temporary_seed(seed):
            reseed(items, [place])
            return bytes_in(items[place])

    places = np.linspace(0, len(items) - 1, _COMPARED, dtype=int).tolist()
    return any(read(one, 2 * i) != read(one, 2 * i + 1) for i, one in enumerate(places))


def _transforms(data: Any) -> dict[str, Any]:
    """Returns the attributes with transforms, by the names that torchvision has made usual."""
    if is_of_hugging_face(data):
        return dict(data.format["format_kwargs"]) if data.format["type"] == "custom" else {}
    if any("cache" in name for name in vars(data)):  # it has applied a part of them already
        return {}
    return {name: one for name, one in vars(data).items() if "transform" in name}


def _with_transforms(data: Any, transforms: dict[str, Any]) -> Any:
    if is_of_hugging_face(data):
        return data.with_transform(transforms["transform"], data.format["columns"])
    changed = copy.copy(data)
    vars(changed).update(transforms)
    return changed


def _with_members(data: Any, change: Callable[[Any], Any]) -> Any:
    getter = type(data).__getitem__
    if getter is Subset.__getitem__:
        return Subset(_with_members(data.dataset, change), data.indices)
    if getter is ConcatDataset.__getitem__:
        return ConcatDataset([_with_members(one, change) for one in data.datasets])
    return change(data)
