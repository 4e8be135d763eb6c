"""Says before a run how Fluffle has understood a task's items and its model."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import nn

from fluffle.base.errors import printable
from fluffle.base.global_random import temporary_seed
from fluffle.schemas import UserError
from fluffle.worker.checks.logger import log
from fluffle.worker.data.partitions import BY_LABEL
from fluffle.worker.tasks.torch.labels import label_place, named_place
from fluffle.worker.tasks.torch.task import (
    TorchTask,
    has_step,
    loaded_part,
    loading_of,
    uses_training_step,
)

_log = logging.getLogger(__name__)


def check_label(task: TorchTask) -> None:
    """Raises: UserError if the items lack the named label, or if the partition would sort the
    examples by something that is no label.
    """
    label = loading_of(task).label
    item = _first_item(task)
    if label is not None:
        is_second = item is None and label in (1, -1)
        # A collate may join items that have several examples each, such as crops of a scan.
        places = [named_place(one, label) for one in (item, *_examples_in(item))]
        if not is_second and all(place is None for place in places):
            raise UserError(f"label = {label!r}, but an example of dataset() {_parts_of(item)}")
    elif item is not None and label_place(item, None) is None and _sorts_by_label(task):
        raise UserError(
            f"partition.kind = '{task.partition.kind}' sorts examples by label, but Fluffle finds "
            "no label in the items. Name its key or attribute, as in label='y'."
        )
    elif _is_last_of_several(item) and has_step(task) and _sorts_by_label(task):
        labels = loaded_part(task, "dataset").examples.y
        if labels.ndim == 1 and labels.dtype.kind == "i" and len(np.unique(labels)) == len(labels):
            raise UserError(
                f"partition.kind = '{task.partition.kind}' sorts examples by label, but the last "
                "part of an item differs in all examples, like an index. Name the label's "
                "position, as in label=1."
            )


def log_label(task: TorchTask) -> None:
    """Name the part that is taken as the label, unless the user has named it or items are pairs."""
    item = _first_item(task)
    place = label_place(item, None)
    if loading_of(task).label is not None or place is None:
        return
    if isinstance(item, Mapping):
        _log.info("dataset(): the label is %r. To name another key, set label=.", place)
    elif _is_last_of_several(item):
        # Without a step, the loss has taken this part as its target.
        is_doubtful = has_step(task) and (_sorts_by_label(task) or bool(task.metrics))
        (log.warning if is_doubtful else _log.info)(
            "dataset(): an item has %d parts, and the last one is taken as its label. To name the "
            "label's position, set label=, which counts from 0.",
            len(item),
        )


def log_training_step(task: TorchTask, model: nn.Module) -> None:
    """Say whether a model's ``training_step`` is used."""
    if uses_training_step(task, model):
        _log.info(
            "The model's training_step computes the loss, also in evaluations. [training] sets "
            "the optimizer; configure_optimizers and the other hooks of Lightning are not called."
        )
    elif hasattr(model, "training_step") and not has_step(task):
        _log.info("The model's training_step is not used, because the task has a loss.")


def _first_item(task: TorchTask) -> Any:
    """Returns None if the examples are arrays."""
    items = loaded_part(task, "dataset").items
    with temporary_seed(task.seed):
        return None if items is None else items[0]


def _is_last_of_several(item: Any) -> bool:
    return isinstance(item, list | tuple) and len(item) > 2 and not _examples_in(item)


def _examples_in(item: Any) -> Sequence[Any]:
    is_list = isinstance(item, list) and all(isinstance(one, Mapping) for one in item)
    return item if is_list else ()


def _sorts_by_label(task: TorchTask) -> bool:
    return task.clients > 1 and task.partition.kind in BY_LABEL


def _parts_of(item: Any) -> str:
    if item is None:
        return "is a pair (x, y)"
    if isinstance(item, Mapping):
        return f"has the keys {printable(', '.join(map(str, item)), 200)}"
    if isinstance(item, list | tuple):
        return f"has the positions 0 to {len(item) - 1}"
    return f"is a {type(item).__name__} without this attribute"
