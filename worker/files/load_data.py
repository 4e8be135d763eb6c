"""Gives any task the examples of a data set by its name: one of Fluffle's, or one on the hub."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.schemas.other_names import explains_arguments
from fluffle.worker import datasets
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.declared_classes import encode_classes
from fluffle.worker.data.precision import narrowed
from fluffle.worker.datasets.hub import COLOR_MODES, HubSplit
from fluffle.worker.files.read_images import check_size
from fluffle.worker.files.reading_summary import format_classes, format_count, format_names, line
from fluffle.worker.files.unreadable import uncovered_warnings


def load_data(name: str) -> tuple[ClientData, ClientData]:
    """Load one of Fluffle's data sets. If this machine does not have it, it is fetched first.

    Args:
        name: A name that ``fluffle data list`` shows, such as "cifar10".

    Returns:
        A pair of ``ClientData``: the training examples and the test examples. The arrays are
        read-only. Pictures have uint8 values, and their colours are the last axis.

    Raises:
        UserError: If the name is unknown, or the data set cannot be fetched.
    """
    arrays = datasets.load(name)
    classes = datasets.recipe(name).classes
    owners = 0 if arrays.owner_train is None else int(arrays.owner_train.max()) + 1

    def part(x: NDArray[Any], y: NDArray[Any], whose: NDArray[Any] | None) -> ClientData:
        clients = () if whose is None else tuple(map(str, range(owners)))
        return ClientData(x, y, whose, clients, classes)

    return (
        part(arrays.x_train, arrays.y_train, arrays.owner_train),
        part(arrays.x_test, arrays.y_test, arrays.owner_test),
    )


@explains_arguments
def read_hub(
    name: str,
    *,
    x: str | Sequence[str],
    y: str,
    client: str | None = None,
    split: str = "train",
    config: str | None = None,
    revision: str | None = None,
    classes: Sequence[str] | None = None,
    size: tuple[int, int] | None = None,
    color_mode: Literal["rgb", "grayscale"] | None = None,
) -> ClientData:
    """Read a data set of the Hugging Face hub into memory. This needs the extra ``hub``.

    Args:
        name: A name such as "flwrlabs/femnist", a folder with the same files, or one JSONL, CSV or
            Parquet file.
        x: The inputs: one column of pictures, texts, numbers or lists, or several columns of
            numbers.
        y: The column of the targets. Texts and the data set's own labels become classes.
        client: The column that names the client of each example.
        split, config, revision: As for ``datasets.load_dataset``, such as ``split="train[:10%]"``.
        classes: The classes in the order of their numbers. Default: the data set's own order, or
            the sorted texts.
        size: The (height, width) to which every picture is scaled. Default: the pictures' common
            size.
        color_mode: "rgb" or "grayscale", for pictures. Default: "rgb".

    Returns:
        The examples as ``ClientData``. Pictures have the shape (examples, height, width, channels),
        and uint8 values.

    Raises:
        UserError: If the data set cannot be loaded, or lacks one of these columns.
    """
    if color_mode not in (None, *COLOR_MODES):
        raise UserError(f"color_mode={color_mode!r} must be 'rgb' or 'grayscale'")
    if size is not None:
        check_size(size)
    columns = [x] if isinstance(x, str) else [*x]
    if not columns or y in columns:
        raise UserError(f"x={x!r} must name at least one column, and not the target {y!r}")
    rows = HubSplit(str(name), split, config, revision)
    targets, known = _targets(rows, y, classes)
    whose = None if client is None else _words(rows, client)
    if len(columns) == 1 and rows.has_pictures(columns[0]):
        inputs: NDArray[Any] = rows.pictures(columns[0], color_mode or "rgb", size)
    elif size or color_mode:
        raise UserError(f"size and color_mode are only for pictures, but x={x!r} has none")
    else:
        inputs = _narrow_floats(rows.values(x)) if isinstance(x, str) else _table(rows, columns)
    data = ClientData.by_name(inputs, targets, whose, rows.source, known)
    facts = [f"{format_count(len(targets), 'example')} of {format_names(columns)}"]
    facts.append(format_classes(known) if known else f"{y} as numbers")
    if client is not None:
        facts.append(f"{format_count(len(data.clients), 'client')} by {client}")
    left_out = [column for column in rows.columns if column not in (*columns, y, client)]
    doubts = uncovered_warnings("read_hub", "Use read_csv, read_parquet or read_images")
    return replace(
        data,
        understood=line(rows.source, [*facts, *doubts], left_out),
        doubts=(*data.doubts, *doubts),
        columns=() if isinstance(x, str) else (*columns,),
    )


def _targets(
    rows: HubSplit, column: str, classes: Sequence[str] | None
) -> tuple[NDArray[Any], tuple[str, ...]]:
    """Returns the targets, and the names of the classes if the targets are classes."""
    values = rows.values(column)
    own = rows.classes(column)
    if own and classes is None:
        return values.astype(np.int32), own
    if classes is None and values.dtype.kind != "O":
        return _narrow_floats(values), ()
    return encode_classes(_words(rows, column), classes, rows.source, target=column)


def _words(rows: HubSplit, column: str) -> NDArray[np.str_]:
    """Returns a text for each example. A label is replaced by its name."""
    values = rows.values(column)
    if values.ndim != 1:
        raise UserError(f"{rows.source}: the column {column!r} has lists, not one name per example")
    names = rows.classes(column)
    return np.array(names)[values] if names else values.astype(str)


def _table(rows: HubSplit, columns: Sequence[str]) -> NDArray[Any]:
    """Returns several columns of numbers, shape (examples, columns)."""
    values = [rows.values(column) for column in columns]
    for column, cells in zip(columns, values, strict=True):
        if cells.ndim != 1 or cells.dtype.kind == "O":
            raise UserError(
                f"{rows.source}: the column {column!r} does not have one number per example. Pass "
                f"it alone, as x={column!r}, or leave it out."
            )
    return np.stack([*map(narrowed, values)], axis=1)


def _narrow_floats(values: NDArray[Any]) -> NDArray[Any]:
    """Models compute with float32, but the hub stores most fractions as float64."""
    return narrowed(values) if values.dtype == np.float64 else values
