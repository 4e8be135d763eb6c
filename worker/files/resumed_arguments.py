"""Lets readers such as ``read_csv`` read a file as they read it when the run began.

If the task does not name the columns or the classes, a reader takes them from the file. They then
depend on the file, and on the release. So a run stores what each reader has returned. When the run
continues, the reader returns the same columns and classes in the same order.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial, wraps
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.schemas.metadata.provenance import ExampleFacts
from fluffle.worker.data import stored_readings
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.description import Reading
from fluffle.worker.data.fingerprints import facts_of
from fluffle.worker.data.reading_context import needs_synthetic_rows, reading_context
from fluffle.worker.data.readings import current_readings
from fluffle.worker.files import earlier
from fluffle.worker.files.table_formats.sheet import NoUtf8

_log = logging.getLogger(__name__)

#: The arguments that distinguish two readings of one path.
_NAMING = ("target", "y", "sheet", "files")
#: The largest number of clients whose names are stored.
_MAX_CLIENTS = 1000


def record_readings[**P](read: Callable[P, ClientData]) -> Callable[P, ClientData]:
    """Decorates a reader, so that it follows the run's description and records its result."""

    @wraps(read)
    def read_as_before(*args: P.args, **kwargs: P.kwargs) -> ClientData:
        given: dict[str, Any] = kwargs
        path = Path(str(args[0] if args else given.get("path", given.get("folder")))).resolve()
        if needs_synthetic_rows(path):
            return read(*args, **kwargs)
        choice = ", ".join(str(given[key]) for key in _NAMING if given.get(key) is not None)
        arguments = earlier.with_defaults(read.__name__, path, given)
        read_with: Callable[..., ClientData] = partial(read, *args, **arguments)
        before = stored_readings.stored_facts(path, choice)
        try:
            data = read_with()
        except NoUtf8:
            if before is None:
                raise
            read_with = partial(read_with, encoding=earlier.CODE_PAGE)
            data = read_with()
        if before is not None:
            cells = data.encoded.table.values if data.encoded else data.x
            if np.float64 in (cells.dtype, data.y.dtype) and not _is_same(data, before):
                with reading_context(rounds_all=True):
                    data = rounded if _is_same(rounded := read_with(), before) else data
            if given.get("features") is None and given.get("like") is None:
                data = _with_columns(data, before.features, path, read_with)
            if given.get("classes") is None:
                data = _with_classes(data, before.classes, path)
        has_newer_order = earlier.has_newer_order(data.classes, given)
        run = stored_readings.run_in_use()
        data = replace(data, reading=Reading(path, choice, _facts_of(data), has_newer_order, run))
        current_readings().add(str(path), len(data.y), description_of(data.examples))
        return data

    return read_as_before


def _is_same(data: ClientData, before: ExampleFacts) -> bool:
    return _facts_of(data).fingerprint == before.fingerprint


def _facts_of(data: ClientData) -> ExampleFacts:
    names = {"columns": data.columns, "classes": data.classes, "units": data.units}
    facts = facts_of(data.x, data.y, data.owners)
    others = {"clients": data.clients[:_MAX_CLIENTS], "encoding": data.encoding}
    return facts.model_copy(update=names | others)


def _with_columns(
    data: ClientData, columns: tuple[str, ...], path: Path, read_with: Callable[..., ClientData]
) -> ClientData:
    features = data.encoding.features if data.encoding else data.columns
    if not (columns and features) or columns == features:
        return data
    try:
        data = replace(read_with(features=columns), columns_are_listed=False)
    except UserError:  # a column is missing now, which the comparison with the run reports
        return data
    _log_kept_order(path, "columns", columns)
    return data


def _with_classes(data: ClientData, known: tuple[str, ...], path: Path) -> ClientData:
    """Returns the data with the numbers that these classes had. New classes come last."""
    classes = tuple(dict.fromkeys((*known, *data.classes)))
    if not data.classes or classes == data.classes:
        return data
    number_of = {label: number for number, label in enumerate(classes)}
    numbers = np.array([number_of[label] for label in data.classes], data.y.dtype)
    _log_kept_order(path, "classes", classes)
    return replace(data, y=numbers[data.y], classes=classes)


def _log_kept_order(path: Path, what: str, names: Sequence[str]) -> None:
    listed = printable(", ".join(names), 200)
    _log.info("%s: this run keeps its %s, in this order: %s", path.name, what, listed)
