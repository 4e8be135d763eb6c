"""Describes a site's training examples, and withholds what would tell of fewer than k examples.

k is ``min_count`` of the policy. A small count is also withheld if it follows from a subtraction:

- a class: from the total and the other classes. So at least two classes are withheld, which
  together have k examples or more.
- missing values: from the total and the number of values. So both are withheld.
- a rare value, such as the ones in a column of zeros: from the mean and the deviation.
- a rare category of a one-hot encoding: from the means of its siblings (``one_hot``).
- a few new, removed or changed examples: from an earlier answer. So the site tells a count only if
  it is the same as in each earlier answer, or differs by k or more.

These rules are not differential privacy. docs/site-results.md lists what they do not protect.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.base.names import distinct_names
from fluffle.schemas.fields import MAX_METRIC
from fluffle.schemas.statistics import MAX_CLASSES, MAX_COLUMNS, MAX_NAME, Column, Statistics
from fluffle.worker.aliases import Nested
from fluffle.worker.data.declared import columns_of, names_of
from fluffle.worker.data.origins import origin_of
from fluffle.worker.data.structure import (
    are_measured,
    count_of,
    is_structured,
    labels_of,
    leaves,
    named_leaves,
)
from fluffle.worker.site.one_hot import Category, revealing
from fluffle.worker.site.policy import SharedStatistics
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of
from fluffle.worker.tasks.torch.task import TorchTask, part_read

#: The name under which a policy allows the counts of classes.
CLASSES = "classes"
#: Means and deviations are rounded to this many digits of the deviation.
_DIGITS = 3
#: The number of values that are converted at once.
_CHUNK = 2**22


class Withheld(Exception):
    """The reason why the site tells nothing. The text may leave the site."""


@dataclass(frozen=True)
class _Values:
    """One column. For images and sequences, a column is an entry of the last axis."""

    name: str
    is_target: bool
    #: Shape (examples, …).
    array: NDArray[np.generic]


@dataclass
class _Told:
    """The counts of one column that earlier answers have told. Zero is always known, so that a
    small count is withheld like a small change.
    """

    count: set[int] = field(default_factory=lambda: {0})
    #: Examples without a value, rows of the file that were left out, and both together.
    lacking: set[int] = field(default_factory=lambda: {0})
    left_out: set[int] = field(default_factory=lambda: {0})
    missing: set[int] = field(default_factory=lambda: {0})


def statistics_of(
    task: Task, request_id: str, allowed: SharedStatistics, earlier: Sequence[Statistics]
) -> Statistics:
    """Returns what the site may tell about ``task.dataset()``.

    earlier: the site's earlier answers. Raises: Withheld; the errors of the task.
    """
    has_items = isinstance(task, TorchTask) and part_read(task, "dataset").items is not None
    if has_items or isinstance(task, StreamedTask):
        raise Withheld("statistics need arrays from dataset(), not a stream or a Dataset")
    x, y = examples_of(task, "dataset")
    examples = count_of(y)
    least = allowed.min_count
    if examples < least:
        raise Withheld(f"the site has fewer than {least} examples")
    labels = _class_labels(task, y)
    found = [*_columns(x, "x", names_of(task.columns))]
    if labels is None:
        found += _columns(y, "y", None)
    if len(found) > MAX_COLUMNS:
        raise Withheld(f"the data have more than {MAX_COLUMNS:,} columns")
    # Another task may read the same examples, so every earlier answer counts.
    if _is_near(examples, (one.examples for one in earlier), least):
        raise Withheld(
            f"the number of examples differs by less than {least} from an earlier answer, so a "
            "new answer would reveal these few examples"
        )
    left_out = dict(origin_of(next(leaves(y))).missing)
    told = _told_counts(earlier)
    columns = [
        _described(values, left_out.get(values.name, 0), least, told[values.name])
        if allowed.allows(values.name)
        else Column(name=values.name, is_target=values.is_target)
        for values in found
    ]
    for place in revealing(_shown_categories(found, columns), least):
        columns[place] = columns[place].model_copy(update={"mean": None, "deviation": None})
    classes: dict[str, int | None] = {}
    if labels is not None and allowed.allows(CLASSES):
        classes = _classes(labels, names_of(task.classes), least, earlier)
    return Statistics(request_id=request_id, examples=examples, classes=classes, columns=columns)


def shown_counts(
    counts: Mapping[str, int], least: int, earlier: Sequence[Mapping[str, int | None]] = ()
) -> dict[str, int | None]:
    """Returns the counts of classes, with None for those that are withheld.

    >>> shown_counts({"none": 80, "mild": 17, "severe": 3}, 10)
    {'none': 80, 'mild': None, 'severe': None}
    """

    def tells_of_few(name: str) -> bool:
        before = (one.get(name) for one in earlier)
        return counts[name] < least or _is_near(counts[name], before, least)

    withheld = set(filter(tells_of_few, counts))
    for name in sorted(counts.keys() - withheld, key=lambda name: (counts[name], name)):
        is_hidden = len(withheld) > 1 and sum(counts[one] for one in withheld) >= least
        if not withheld or is_hidden:
            break
        withheld.add(name)
    return {name: None if name in withheld else count for name, count in counts.items()}


def _is_near(count: int, known: Iterable[int | None], least: int) -> bool:
    """Returns whether the count differs from a known one, but by less than ``least``."""
    return any(0 < abs(count - other) < least for other in known if other is not None)


def _told_counts(earlier: Sequence[Statistics]) -> defaultdict[str, _Told]:
    """Returns what these answers have told, by the name of the column."""
    by_name: defaultdict[str, _Told] = defaultdict(_Told)
    for answer in earlier:
        for column in answer.columns:
            if column.count is None:
                continue
            told = by_name[column.name]
            lacking = answer.examples - column.count
            told.count.add(column.count)
            told.lacking.add(lacking)
            if column.missing is not None:
                told.missing.add(column.missing)
                told.left_out.add(column.missing - lacking)
    return by_name


def _shown_categories(found: Sequence[_Values], columns: Sequence[Column]) -> list[Category]:
    """Returns the columns with two different values whose means are not withheld."""
    shown = (place for place, column in enumerate(columns) if column.mean is not None)
    return [category for place in shown if (category := Category.of(place, found[place].array))]


def _class_labels(task: Task, y: Nested) -> NDArray[np.int64] | None:
    """Returns the number of each example's class; None if the targets are not classes."""
    labels = labels_of(y)
    if labels is None or labels.dtype.kind not in "iubf" or are_measured(labels):
        return None
    loss = str(getattr(task.loss, "name", task.loss) or "crossentropy")  # a TorchTask's default
    if task.classes is None and "crossentropy" not in loss.replace("_", "").lower():
        return None
    return labels.astype(np.int64)


def _classes(
    labels: NDArray[np.int64],
    declared: Sequence[str] | None,
    least: int,
    earlier: Sequence[Statistics],
) -> dict[str, int | None]:
    numbers, times = np.unique(labels, return_counts=True)
    if max(len(numbers), len(declared or ())) > MAX_CLASSES:
        raise Withheld(f"the data have more than {MAX_CLASSES:,} classes")
    counts = dict(zip(map(str, numbers), times.tolist(), strict=True))
    if declared is not None:
        names = distinct_names(declared, _label)
        counts = {names[name]: counts.get(str(n), 0) for n, name in enumerate(declared)}
    shown = shown_counts(counts, least, [one.classes for one in earlier])
    # A label that the task does not declare would show that some example has it.
    return {name: count for name, count in shown.items() if declared or count is not None}


def _columns(part: Nested, half: str, declared: Sequence[str] | None) -> Iterator[_Values]:
    """Yields the columns of numbers in the inputs (half "x") or in the targets (half "y")."""
    for leaf_name, leaf in named_leaves(part, half):
        array = np.asarray(leaf)
        if array.dtype.kind not in "iubf":
            continue
        if array.ndim == 1:
            array = array[:, None]
        width = array.shape[-1]
        names = (None if is_structured(part) else declared) or columns_of(leaf)
        if len(names) != width:
            names = [leaf_name] if width == 1 else [f"{leaf_name}[{n}]" for n in range(width)]
        labels = distinct_names(names, _label)
        for place, name in enumerate(names):
            yield _Values(labels[name], half == "y", array[..., place])


def _label(name: str) -> str:
    return printable(name, MAX_NAME)


def _described(values: _Values, left_out: int, least: int, told: _Told) -> Column:
    """left_out: how many rows of the file are no examples, because they lack this value."""
    counts, means, squares = _moments(values.array)
    has_value = counts > 0
    count = int(has_value.sum())
    lacking = len(counts) - count
    missing = lacking + left_out
    hides_count = _is_near(count, told.count, least) or _is_near(lacking, told.lacking, least)
    # A mean without its count is pooled as if all examples had a value.
    if count < least or (hides_count and lacking >= least):
        return Column(name=values.name, is_target=values.is_target)
    hides_missing = (
        hides_count
        or _is_near(left_out, told.left_out, least)
        or _is_near(missing, told.missing, least)
    )
    mean = deviation = None
    if not _has_rare_values(means[has_value], least):
        mean, deviation = _rounded(counts[has_value], means[has_value], squares[has_value])
    return Column(
        name=values.name,
        is_target=values.is_target,
        count=None if hides_count else count,
        missing=None if hides_missing else missing,
        mean=mean,
        deviation=deviation,
    )


def _moments(array: NDArray[np.generic]) -> NDArray[np.float64]:
    """Returns, for each example, the number of its finite values, their mean, and the sum of their
    squared distances from this mean. Shape (3, examples).
    """
    step = max(1, _CHUNK // max(1, array[:1].size))
    parts = []
    for start in range(0, len(array), step):
        chunk = array[start : start + step]
        values = chunk.reshape(len(chunk), -1).astype(np.float64)
        finite = np.abs(values) <= MAX_METRIC
        counts = finite.sum(axis=1)
        means = values.sum(axis=1, where=finite) / np.maximum(counts, 1)
        squares = np.square(np.where(finite, values - means[:, None], 0)).sum(axis=1)
        parts.append(np.stack([counts, means, squares]))
    return np.concatenate(parts, axis=1)


def _has_rare_values(values: NDArray[np.float64], least: int) -> bool:
    """Returns whether the mean and the deviation would tell of a few examples."""
    _, times = np.unique(values, return_counts=True)
    # The count, the mean and the deviation together give the counts of up to three values.
    can_be_solved = len(times) <= 3 and times.min() < least
    return bool(can_be_solved or len(values) - times.max() < least)


def _rounded(
    counts: NDArray[np.float64], means: NDArray[np.float64], squares: NDArray[np.float64]
) -> tuple[float, float]:
    """Returns the mean and the deviation of all examples together."""
    mean = float(np.average(means, weights=counts))
    between = np.sum(counts * np.square(means - mean))
    deviation = math.sqrt((squares.sum() + between) / counts.sum())
    places = _DIGITS - 1 - math.floor(math.log10(deviation)) if deviation else _DIGITS
    return round(mean, places), round(deviation, places)
