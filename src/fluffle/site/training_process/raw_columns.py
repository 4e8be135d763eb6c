"""Reads a site's training examples as columns. The service turns them into statistics."""

from collections.abc import Iterator, Sequence
from itertools import chain, islice

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.base.safe_names import distinct_names
from fluffle.schemas import Plan
from fluffle.schemas.study.statistics import (
    MAX_COLUMNS,
    MAX_NAME,
)
from fluffle.schemas.tables.columns import has_files
from fluffle.schemas.wire.field_types import MAX_METRIC
from fluffle.site.training_process.patient_counts import patient_numbers
from fluffle.site.training_process.protocol import RawColumn, RawColumns
from fluffle.worker.data.alignment import description_of, encoded_table_of
from fluffle.worker.data.declared_classes import columns_of, names_of
from fluffle.worker.data.feature_encoding import Encoded, RawTable
from fluffle.worker.data.file_cells import FileCells
from fluffle.worker.data.nested_arrays import (
    are_continuous,
    count_examples,
    is_structured,
    labels_of,
    named_leaves,
)
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.data.spellings import category_indices
from fluffle.worker.tasks.registry import open_data, users_code
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of
from fluffle.worker.tasks.torch.task import TorchTask, loaded_part
from fluffle.worker.type_aliases import Nested

#: The number of values that are converted at once.
_CHUNK = 2**22


def read_columns(plan: Plan) -> RawColumns:
    """Returns the columns of the plan's task, even if its encoding still lacks values."""
    unfinished: list[RawTable] = []
    with reading_context(unfinished=unfinished):
        task = open_data(plan)
        with reading_context(among_sites=True), users_code(task):
            examples = examples_of(task, "dataset")
    if unfinished and encoded_table_of(examples) is None:
        return RawColumns(refusal="changed")
    return raw_columns_of(task)


def raw_columns_of(task: Task) -> RawColumns:
    """Returns the columns of ``task.dataset()``. Raises: the errors of the task."""
    has_items = isinstance(task, TorchTask) and loaded_part(task, "dataset").items is not None
    if (has_items and not has_files(task._fluffle.columns)) or isinstance(task, StreamedTask):
        return RawColumns(refusal="stream")
    x, y = training = examples_of(task, "dataset")
    description = description_of(training)
    labels = _class_labels(task, y)
    encoded = encoded_table_of(training)
    names = names_of(task.columns) or description.columns or None
    patients = patient_numbers(training)
    inputs = _table_columns(encoded, patients) if encoded else _columns(x, "x", names)
    targets = _columns(y, "y", None) if labels is None else ()
    figures = _figures(description.files) if description.files else ()
    found = [*islice(chain(inputs, targets, figures), MAX_COLUMNS + 1)]
    if len(found) > MAX_COLUMNS:
        return RawColumns(refusal="width")
    return RawColumns(
        examples=count_examples(y),
        patients=patients,
        columns=found,
        labels=labels,
        classes=names_of(task.classes),
        left_out=dict(description.missing),
    )


def _class_labels(task: Task, y: Nested) -> NDArray[np.int64] | None:
    """Returns the number of each example's class; None if the targets are not classes."""
    labels = labels_of(y)
    if labels is None or labels.dtype.kind not in "iubf" or are_continuous(labels):
        return None
    loss = str(getattr(task.loss, "name", task.loss) or "crossentropy")  # a TorchTask's default
    if task.classes is None and "crossentropy" not in loss.replace("_", "").lower():
        return None
    return labels.astype(np.int64)


def _columns(part: Nested, half: str, declared: Sequence[str] | None) -> Iterator[RawColumn]:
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
        labels = distinct_names(names, label_of)
        for place, name in enumerate(names):
            values = array[..., place]
            values = values if values.ndim == 1 else _moments(values)
            yield RawColumn(name=labels[name], is_target=half == "y", values=values)


def _table_columns(encoded: Encoded, patients: NDArray[np.int64] | None) -> Iterator[RawColumn]:
    """Yields the columns of a table before they are filled, scaled or divided into categories."""
    table = encoded.table
    labels = distinct_names(encoded.encoding.features, label_of)
    counts = table.rows_by_category(encoded.encoding)
    for feature, (rule, cells) in enumerate(zip(table.rules, table.values.T, strict=True)):
        name = rule.column.name
        of_patients = {}
        if patients is not None and name in counts:
            of_patients = _patients_by_category(encoded, feature, patients)
        yield RawColumn(
            name=labels[name],
            is_target=False,
            values=cells * 0 if name in counts else cells,
            to_learn=[*rule.to_learn],
            given_inputs=rule.given_inputs,
            categories=counts.get(name),
            category_patients=of_patients,
        )


def _patients_by_category(
    encoded: Encoded, feature: int, patients: NDArray[np.int64]
) -> dict[str, int]:
    column = encoded.encoding.columns[feature]
    categories = column.categories or ()
    of_words = category_indices(encoded.table.words[feature], categories)
    places = np.array([-1 if place is None else place for place in of_words] + [-1])
    cells = np.nan_to_num(encoded.table.values[:, feature], nan=-1).astype(np.intp)
    of_rows = places[cells]
    return {name: len(np.unique(patients[of_rows == n])) for n, name in enumerate(categories)}


def _figures(files: FileCells) -> Iterator[RawColumn]:
    """Yields sizes, spacings and shares of labels. Like targets, these are no inputs to scale."""
    labels = distinct_names([*files.figures], label_of)
    for name, values in files.figures.items():
        yield RawColumn(name=labels[name], is_target=True, values=values, step=0.01)


def label_of(name: str) -> str:
    """Returns a name as statistics have it."""
    return printable(name, MAX_NAME)


def moments_of(column: RawColumn) -> NDArray[np.float64]:
    """Returns the ``_moments`` of a column."""
    return _moments(column.values) if column.values.ndim == 1 else column.values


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
