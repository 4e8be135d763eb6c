"""Describes a site's training examples, with noise that hides each single example.

There is one rule: every count and every sum gets noise as large as the effect of a few examples
(``noise`` of the policy). The noise depends on the site's secret and on all examples. So asking
again gives the same answer, and after any change of the data every number has new noise. Counts
of fewer than ``min_count`` patients are withheld. Without groups, each example is a patient.

This is not differential privacy, because the size of the noise follows the spread of a column.

*Missing* counts empty cells, NaN and infinity, and the rows that ``drop_rows_with=`` has left out
because of this column. For images and sequences, each entry of the last axis is a column. A column
with values of fewer than ``min_count`` patients is withheld as a whole.
"""

import hmac
import math
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from fluffle.base.safe_names import distinct_names
from fluffle.schemas.metadata.table_encoding import MAX_CATEGORIES
from fluffle.schemas.study.statistics import (
    MAX_CLASSES,
    MAX_COLUMNS,
    ColumnStatistics,
    EncodedColumn,
    Statistics,
)
from fluffle.schemas.wire.field_types import MAX_METRIC
from fluffle.site.policy.rules import SharedStatistics
from fluffle.site.training_process.protocol import RawColumn, RawColumns
from fluffle.site.training_process.raw_columns import label_of, moments_of

#: The name under which a policy allows the counts of classes.
CLASSES = "classes"
#: Means and deviations are rounded to this many digits of the deviation.
_DIGITS = 3
_REFUSALS = {
    "stream": "statistics need arrays from dataset(), not a stream or a Dataset",
    "width": f"the data have more than {MAX_COLUMNS:,} columns",
    "changed": (
        "to find the encoding, dataset() must return the examples of a reader, or of their "
        "split(), without a change"
    ),
}


class StatisticsWithheld(Exception):
    """The reason why the site tells nothing. The text may leave the site."""


class _Noise:
    """Adds the noise of one answer."""

    def __init__(self, allowed: SharedStatistics, key: bytes, raw: RawColumns) -> None:
        self._patients = raw.patients
        self._size = allowed.noise
        self._least = allowed.min_count
        self._key = key

    def patients(self, rows: NDArray[np.bool_]) -> int:
        """Returns the number of patients in these examples."""
        return int(rows.sum()) if self._patients is None else len(np.unique(self._patients[rows]))

    def count(self, count: int, patients: int, label: str) -> int | None:
        """Returns a count of these patients' examples with noise; None if it is withheld."""
        told = round(count + self._draw(label))
        return told if min(count, patients, told) >= self._least else None

    def mean(self, values: NDArray[np.float64], label: str, step: float) -> tuple[float, float]:
        """Returns the mean with noise, and the standard deviation of this noise.

        The few most extreme values count like the next ones, so no outlier shows in either number.
        """
        ordered = np.sort(values)
        few = min(math.ceil(self._size), (len(ordered) - 1) // 2)
        low, high = ordered[few], ordered[-1 - few]
        if low == high:  # a rare 1 among zeros needs noise, too
            low, high = low - step, high + step
        effect = float(high - low) / len(ordered)
        mean = float(np.clip(ordered, low, high).mean())
        return mean + effect * self._draw(label), effect * self._size

    def _draw(self, label: str) -> float:
        seed = int.from_bytes(hmac.digest(self._key, label.encode(), "sha256"))
        return float(np.random.default_rng(seed).normal(0, self._size))


def statistics_of(
    raw: RawColumns, request_id: str, allowed: SharedStatistics, secret: bytes
) -> Statistics:
    """Returns what the site may tell about its training examples.

    secret: fixes the noise. Raises: Withheld if it may tell nothing.
    """
    if raw.refusal is not None:
        raise StatisticsWithheld(_REFUSALS[raw.refusal])
    noise = _Noise(allowed, _key(secret, allowed, raw), raw)
    examples = noise.count(raw.examples, noise.patients(np.ones(raw.examples, bool)), "examples")
    if examples is None:
        raise StatisticsWithheld(f"the site has about {allowed.min_count} patients or fewer")
    columns = [
        _column(values, examples, raw.left_out.get(values.name, 0), allowed, noise)
        for values in raw.columns
    ]
    if sum(len(one.encoded.categories) for one in columns if one.encoded) > MAX_CATEGORIES:
        raise StatisticsWithheld(f"the data have more than {MAX_CATEGORIES:,} categories")
    classes: dict[str, int | None] = {}
    if raw.labels is not None and allowed.allows(CLASSES):
        classes = _classes(raw.labels, raw.classes, noise)
    return Statistics(request_id=request_id, examples=examples, classes=classes, columns=columns)


def _key(secret: bytes, allowed: SharedStatistics, raw: RawColumns) -> bytes:
    """Returns a key that changes with the data, but not with their order. It also changes with the
    size of the noise, because the same draw in two sizes could be subtracted.
    """
    key = hmac.new(secret, f"statistics {allowed.noise} {raw.left_out}".encode(), "sha256")
    for values in raw.columns:
        key.update(np.sort(moments_of(values)).tobytes())
        if values.step != 1:
            key.update(str(values.step).encode())
        if values.categories is not None:
            key.update(ascii(sorted(values.categories.items())).encode())
    if raw.labels is not None:
        key.update(np.sort(raw.labels).tobytes())
    return key.digest()


def _classes(
    labels: NDArray[np.int64],
    declared: Sequence[str] | None,
    noise: _Noise,
) -> dict[str, int | None]:
    numbers = np.unique(labels).tolist()
    if max(len(numbers), len(declared or ())) > MAX_CLASSES:
        raise StatisticsWithheld(f"the data have more than {MAX_CLASSES:,} classes")
    number_of = {str(number): number for number in numbers}
    if declared is not None:
        names = distinct_names(declared, label_of)
        number_of = {names[name]: number for number, name in enumerate(declared)}
    shown = {}
    for name, number in number_of.items():
        rows = labels == number
        shown[name] = noise.count(int(rows.sum()), noise.patients(rows), f"class {name}")
    # A label that the task does not declare would show that some example has it.
    return {name: count for name, count in shown.items() if declared or count is not None}


def _column(
    values: RawColumn, examples: int, left_out: int, allowed: SharedStatistics, noise: _Noise
) -> ColumnStatistics:
    """Returns what may be told about a column. The numbers are as in ``_describe_column``."""
    column = ColumnStatistics(name=values.name, is_target=values.is_target)
    if allowed.allows(values.name):
        column = _describe_column(values, examples, left_out, allowed.min_count, noise)
    if values.to_learn is None:
        return column
    # The count of a category that the task lists is the mean of an input. Other names are cells.
    may_be_named = "categories" not in values.to_learn or allowed.allows_words(values.name)
    categories = {}
    if allowed.allows(values.name) and may_be_named:
        categories = dict(_frequent_categories(values, noise))
    encoded = EncodedColumn(
        to_learn=values.to_learn, categories=categories, given_inputs=values.given_inputs
    )
    return column.model_copy(update={"encoded": encoded})


def _frequent_categories(values: RawColumn, noise: _Noise) -> Iterator[tuple[str, int]]:
    """The name of a rare category would show that some example has it. A name that would have to be
    shortened is of no use.
    """
    for name, count in (values.categories or {}).items():
        patients = values.category_patients.get(name, count)
        told = noise.count(count, patients, f"category {values.name!r} {name!r}")
        if told is not None and name == label_of(name):
            yield name, told


def _describe_column(
    values: RawColumn, examples: int, left_out: int, least: int, noise: _Noise
) -> ColumnStatistics:
    """examples: their number, with noise. left_out: how many rows of the file are no examples,
    because they lack this value.
    """
    counts, means, squares = moments_of(values)
    has_value = counts > 0
    lacking = int((~has_value).sum())
    # Equal counts get the same noise. Otherwise the mean over many columns would have none.
    without = noise.patients(~has_value)
    count = examples - (noise.count(lacking, without, f"missing {lacking}") or 0)
    missing = noise.count(lacking + left_out, without + left_out, f"missing {lacking + left_out}")
    if min(count, noise.patients(has_value)) < least:
        return ColumnStatistics(name=values.name, is_target=values.is_target)
    if values.categories is not None:
        return ColumnStatistics(name=values.name, count=count, missing=missing)
    mean, _ = noise.mean(means[has_value], f"mean {values.name}", values.step)
    distances = np.square(means[has_value] - mean) + squares[has_value] / counts[has_value]
    # A variance below its noise says nothing, and must not be used to scale inputs.
    variance = max(noise.mean(distances, f"variance {values.name}", values.step**2))
    deviation = min(math.sqrt(variance), MAX_METRIC)
    places = _DIGITS - 1 - math.floor(math.log10(deviation)) if deviation else _DIGITS
    return ColumnStatistics(
        name=values.name,
        is_target=values.is_target,
        count=count,
        missing=missing,
        mean=round(mean, places),
        deviation=round(deviation, places),
    )
