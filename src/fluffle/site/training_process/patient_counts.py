"""Counts the patients in a task's examples, for the policy's minimum."""

import numpy as np
from numpy.typing import NDArray

from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.groups import count_groups, numbered_groups
from fluffle.worker.data.nested_arrays import Examples, count_examples
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of


def patient_numbers(examples: Examples) -> NDArray[np.int64] | None:
    """Returns the number of each example's patient; None if the examples have no groups."""
    groups = description_of(examples).groups
    return None if groups is None else numbered_groups(groups)[1].astype(np.int64)


def count_patients(task: Task, part: str) -> int | None:
    """Returns the number of patients in ``dataset()`` or ``test()``; None if only the trainer's
    number of examples tells it.
    """
    if isinstance(task, StreamedTask) and part == "dataset":
        return None
    try:
        examples = examples_of(task, part)
    except Exception:  # an ArrayTask need not have these methods, and other tasks fail in the work
        return None
    if (groups := description_of(examples).groups) is not None:
        return count_groups(groups)
    # An ArrayTask states its number itself, and may mean a weight.
    return count_examples(examples.y) if isinstance(task, ArrayTask) else None
