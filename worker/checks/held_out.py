"""Before a run, finds the reasons why its held-out examples would give a misleading result.

In a PyTorch ``Dataset`` that lists its labels or has no single label, Fluffle finds a copy of an
example only if a ``Subset``, a ``ConcatDataset`` or the paths of an ``ImageFolder`` show it. To
find training examples among the test examples, it also compares the stored arrays or Hugging Face
rows, up to 1 GB or 500,000 cells.
"""

from collections.abc import Iterator
from itertools import combinations
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.data.alignment import TRAINING, description_of
from fluffle.worker.data.column_summaries import with_summaries
from fluffle.worker.data.description_diff import compare
from fluffle.worker.data.groups import count_common
from fluffle.worker.data.nested_arrays import Examples, are_continuous, count_examples, labels_of
from fluffle.worker.files.reading_summary import condense_warnings, format_count, format_names
from fluffle.worker.tasks.task import StreamedTask, Task, classes_of, read_for

#: More whole numbers without names may be counts or tokens.
_MAX_CLASSES = 20
_STRATIFY = "Set task.stratify = true (in Python: stratify=True), or raise task.validation."


def held_out_warnings(task: Task) -> Iterator[str]:
    """Yields warnings about the examples that the task has returned so far."""
    training = task._read.get("dataset")
    if training is None or isinstance(task, StreamedTask):
        return
    yield from _file_warnings(task)
    for part in sorted(task._read.keys() - {"dataset"}):
        yield from _pair_warnings(task._read[part], training, f"{part}()")
    yield from _class_warnings(task)
    if not (task.validation_share and task.holds_out) or "validation" in task._read:
        return
    if description_of(training).files is not None:
        yield (
            "The validation examples come from dataset(), with its crops and augmentations, so "
            "their results are not those of whole scans. Remove task.validation, or write "
            "validation()."
        )
    has_groups = description_of(training).groups is not None
    if has_groups and task.decided_on is None:
        yield "No group is set aside for validation, so test() decides. Raise task.validation."
    elif not has_groups and count_examples(training.y) in read_for(task).grouped:
        yield (
            "dataset() has arrays without their groups, so the validation examples are chosen by "
            "rows. Pass dataclasses.replace(train, x=…, y=…) in place of the pair."
        )


def check_auc_can_decide(task: Task) -> None:
    """Raises: UserError if the validation share has one class, so that no version is the best."""
    labels = _labels(task, "dataset")
    if labels is not None and len(np.unique(labels[task._held_out])) == 1 < len(np.unique(labels)):
        raise UserError(
            f"best_by is the AUC, but all {len(task._held_out):,} validation examples have the "
            f"same class. {_STRATIFY}"
        )


def _file_warnings(task: Task) -> Iterator[str]:
    """Arrays that the task has computed cannot be matched by name, so their files must agree."""
    parts = [*map(description_of, task._read.values())]
    for first, second in combinations(read_for(task).entries, 2):
        own, other = second.description, first.description
        aspects: list[str] = []
        have_same_target = {*(own.classes or ())} & {*(other.classes or ())}
        if have_same_target and any(part.classes is None for part in parts):
            aspects += ["classes"]
        if {*own.columns} == {*other.columns} and not all(part.columns for part in parts):
            aspects += ["columns", "encoding", "units"]
        found = compare(own, other, second.source, first.source) if aspects else []
        if doubts := [str(one) for one in found if one.aspect in aspects]:
            yield f"{' '.join(doubts)} Fluffle cannot match arrays that your code has made of them."
            return


def _pair_warnings(examples: Examples, training: Examples, source: str) -> Iterator[str]:
    own, other = description_of(examples), description_of(training)
    if own.division.line and own.division is other.division:
        return
    if own.groups is not None and other.groups is not None:
        both = count_common(own.groups, other.groups)
        if both:
            yield (
                f"{source} shares {format_count(both, 'group')} with {TRAINING}, so its results "
                "are too good. Read all rows together, and divide them with split(). If each "
                "client numbers its own groups, read both with shared_groups=False."
            )
    found = compare(
        with_summaries(own, examples.x), with_summaries(other, training.x), source, TRAINING
    )
    yield from condense_warnings(str(one) for one in found if one.aspect == "values")


def _class_warnings(task: Task) -> Iterator[str]:
    """Yields a warning if held-out examples cannot show that a model tells the classes apart.

    An anomaly detector trains on one class, and a small part may lack a rare class by chance.
    """
    training = _labels(task, "dataset")
    if training is None or "test" not in task._read:
        return
    names = dict(enumerate(classes_of(task)))
    classes = np.unique(training)
    if not 1 < len(classes) <= max(len(names), _MAX_CLASSES):
        return
    split = "Hold out other examples; for a table or arrays, with split(…, stratify=True)."
    if description_of(task._read["dataset"]).groups is not None:
        split = (
            "Give split() another share or seed=. Without [dp_sgd], you can also give it "
            "stratify=True with stable=False."
        )
    parts = {part: (_labels(task, part), split) for part in ("test", "validation")}
    if len(task._held_out):
        parts["validation"] = training[task._held_out], _STRATIFY
    for part, (labels, remedy) in parts.items():
        if labels is not None and len(np.unique(labels)) == 1:
            lacking = [names.get(int(k), f"{k:g}") for k in np.setdiff1d(classes, labels)]
            yield (
                f"The {len(labels):,} {part} examples lack the class {format_names(lacking)}. "
                f"{remedy}"
            )
            return


def _labels(task: Task, part: str) -> NDArray[Any] | None:
    labels = labels_of(task._read[part].y) if part in task._read else None
    if labels is None or labels.dtype.kind not in "biuf" or are_continuous(labels):
        return None
    return labels
