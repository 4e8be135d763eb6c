"""Describes a site's training examples, with noise that hides each single example.

There is one rule: every count and every sum gets noise as large as the effect of a few examples
(``noise`` of the policy). The noise depends on the site's secret and on all examples. So asking
again gives the same answer, and after any change of the data every number has new noise. Counts
below ``min_count`` are withheld.

This is not differential privacy, because the size of the noise follows the spread of a column.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.base.names import distinct_names
from fluffle.schemas.encoding import MAX_CATEGORIES
from fluffle.schemas.fields import MAX_METRIC
from fluffle.schemas.statistics import (
    MAX_CLASSES,
    MAX_COLUMNS,
    MAX_NAME,
    Column,
    EncodedColumn,
    Statistics,
)
from fluffle.worker.aliases import Nested
from fluffle.worker.data.alignment import description_of, encoded_of
from fluffle.worker.data.declared import columns_of, names_of
from fluffle.worker.data.raw_table import Encoded, Rule
from fluffle.worker.data.structure import (
    are_measured,
    count_of,
    is_structured,
    labels_of,
    named_leaves,
)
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
    #: For a column that a reader encodes: what the task says about it.
    rule: Rule | None = None
    #: The number of examples of each category. ``array`` then shows only which cells are empty.
    categories: Mapping[str, int] | None = None


class _Noise:
    """Adds the noise of one answer."""

    def __init__(self, allowed: SharedStatistics, key: bytes) -> None:
        self._size = allowed.noise
        self._least = allowed.min_count
        self._key = key

    def count(self, count: int, label: str) -> int | None:
        """Returns a count with noise; None if it is withheld."""
        told = round(count + self._draw(label))
        return told if min(count, told) >= self._least else None

    def mean(self, values: NDArray[np.float64], label: str) -> tuple[float, float]:
        """Returns the mean with noise, and the standard deviation of this noise.

        The few most extreme values count like the next ones, so no outlier shows in either number.
        """
        ordered = np.sort(values)
        few = min(math.ceil(self._size), (len(ordered) - 1) // 2)
        low, high = ordered[few], ordered[-1 - few]
        if low == high:  # a rare 1 among zeros needs noise, too
            low, high = low - 1, high + 1
        effect = float(high - low) / len(ordered)
        mean = float(np.clip(ordered, low, high).mean())
        return mean + effect * self._draw(label), effect * self._size

    def _draw(self, label: str) -> float:
        seed = int.from_bytes(hmac.digest(self._key, label.encode(), "sha256"))
        return float(np.random.default_rng(seed).normal(0, self._size))


def statistics_of(
    task: Task, request_id: str, allowed: SharedStatistics, secret: bytes
) -> Statistics:
    """Returns what the site may tell about ``task.dataset()``.

    secret: fixes the noise. Raises: Withheld; the errors of the task.
    """
    has_items = isinstance(task, TorchTask) and part_read(task, "dataset").items is not None
    if has_items or isinstance(task, StreamedTask):
        raise Withheld("statistics need arrays from dataset(), not a stream or a Dataset")
    x, y = training = examples_of(task, "dataset")
    description = description_of(training)
    labels = _class_labels(task, y)
    encoded = encoded_of(training)
    names = names_of(task.columns) or description.columns or None
    found = [*(_raw_columns(encoded) if encoded else _columns(x, "x", names))]
    if labels is None:
        found += _columns(y, "y", None)
    if len(found) > MAX_COLUMNS:
        raise Withheld(f"the data have more than {MAX_COLUMNS:,} columns")
    left_out = dict(description.missing)
    noise = _Noise(allowed, _key(secret, allowed, found, labels, left_out))
    examples = noise.count(count_of(y), "examples")
    if examples is None:
        raise Withheld(f"the site has about {allowed.min_count} examples or fewer")
    columns = [
        _column(values, examples, left_out.get(values.name, 0), allowed, noise) for values in found
    ]
    if sum(len(one.encoded.categories) for one in columns if one.encoded) > MAX_CATEGORIES:
        raise Withheld(f"the data have more than {MAX_CATEGORIES:,} categories")
    classes: dict[str, int | None] = {}
    if labels is not None and allowed.allows(CLASSES):
        classes = _classes(labels, names_of(task.classes), noise)
    return Statistics(request_id=request_id, examples=examples, classes=classes, columns=columns)


def _key(
    secret: bytes,
    allowed: SharedStatistics,
    found: Sequence[_Values],
    labels: NDArray[np.int64] | None,
    left_out: dict[str, int],
) -> bytes:
    """Returns a key that changes with the data, but not with their order. It also changes with the
    size of the noise, because the same draw in two sizes could be subtracted.
    """
    key = hmac.new(secret, f"statistics {allowed.noise} {left_out}".encode(), "sha256")
    for values in found:
        key.update(np.sort(_moments(values.array)).tobytes())
        if values.categories is not None:
            key.update(ascii(sorted(values.categories.items())).encode())
    if labels is not None:
        key.update(np.sort(labels).tobytes())
    return key.digest()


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
    noise: _Noise,
) -> dict[str, int | None]:
    numbers, times = np.unique(labels, return_counts=True)
    if max(len(numbers), len(declared or ())) > MAX_CLASSES:
        raise Withheld(f"the data have more than {MAX_CLASSES:,} classes")
    counts = dict(zip(map(str, numbers), times.tolist(), strict=True))
    if declared is not None:
        names = distinct_names(declared, _label)
        counts = {names[name]: counts.get(str(n), 0) for n, name in enumerate(declared)}
    shown = {name: noise.count(count, f"class {name}") for name, count in counts.items()}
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


def _raw_columns(encoded: Encoded) -> Iterator[_Values]:
    """Yields the columns of a table before they are filled, scaled or divided into categories."""
    table = encoded.table
    labels = distinct_names(encoded.encoding.features, _label)
    counts = table.rows_by_category(encoded.encoding)
    for rule, cells in zip(table.rules, table.values.T, strict=True):
        name = rule.column.name
        array = cells * 0 if name in counts else cells
        yield _Values(labels[name], False, array, rule, counts.get(name))


def _label(name: str) -> str:
    return printable(name, MAX_NAME)


def _column(
    values: _Values, examples: int, left_out: int, allowed: SharedStatistics, noise: _Noise
) -> Column:
    """Returns what may be told about a column. The numbers are as in ``_described``."""
    column = Column(name=values.name, is_target=values.is_target)
    if allowed.allows(values.name):
        column = _described(values, examples, left_out, allowed.min_count, noise)
    if (rule := values.rule) is None:
        return column
    # The count of a category that the task lists is the mean of an input. Other names are cells.
    may_be_named = "categories" not in rule.to_learn or allowed.allows_words(values.name)
    categories = {}
    if allowed.allows(values.name) and may_be_named:
        categories = dict(_frequent_categories(values, noise))
    encoded = EncodedColumn(
        to_learn=[*rule.to_learn], categories=categories, given_inputs=rule.given_inputs
    )
    return column.model_copy(update={"encoded": encoded})


def _frequent_categories(values: _Values, noise: _Noise) -> Iterator[tuple[str, int]]:
    """The name of a rare category would show that some example has it. A name that would have to be
    shortened is of no use.
    """
    for name, count in (values.categories or {}).items():
        told = noise.count(count, f"category {values.name!r} {name!r}")
        if told is not None and name == _label(name):
            yield name, told


def _described(values: _Values, examples: int, left_out: int, least: int, noise: _Noise) -> Column:
    """examples: their number, with noise. left_out: how many rows of the file are no examples,
    because they lack this value.
    """
    counts, means, squares = _moments(values.array)
    has_value = counts > 0
    lacking = int((~has_value).sum())
    # Equal counts get the same noise. Otherwise the mean over many columns would have none.
    count = examples - (noise.count(lacking, f"missing {lacking}") or 0)
    missing = noise.count(lacking + left_out, f"missing {lacking + left_out}")
    if min(count, has_value.sum()) < least:
        return Column(name=values.name, is_target=values.is_target)
    if values.categories is not None:
        return Column(name=values.name, count=count, missing=missing)
    mean, _ = noise.mean(means[has_value], f"mean {values.name}")
    distances = np.square(means[has_value] - mean) + squares[has_value] / counts[has_value]
    # A variance below its noise says nothing, and must not be used to scale inputs.
    deviation = min(math.sqrt(max(noise.mean(distances, f"variance {values.name}"))), MAX_METRIC)
    places = _DIGITS - 1 - math.floor(math.log10(deviation)) if deviation else _DIGITS
    return Column(
        name=values.name,
        is_target=values.is_target,
        count=count,
        missing=missing,
        mean=round(mean, places),
        deviation=round(deviation, places),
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
