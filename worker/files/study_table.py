"""Gives a task the table whose columns its experiment declares."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import requires_extra
from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns, DeclaredColumn, features_of, group_of, has_files
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.column_summaries import client_skew_warnings
from fluffle.worker.data.description import Description
from fluffle.worker.data.feature_encoding import Encoded, RawTable, Rule
from fluffle.worker.data.file_cells import FileCells
from fluffle.worker.data.reader_log import log_lines
from fluffle.worker.data.reading_context import check_may_learn, is_at_site, lacks_files
from fluffle.worker.data.readings import current_readings
from fluffle.worker.files.folder_listing import stem_of, unused_files
from fluffle.worker.files.reading_summary import format_count, format_skipped, line
from fluffle.worker.files.study_columns.mapping_file import read_mapping
from fluffle.worker.files.study_columns.synthetic_rows import synthetic_values
from fluffle.worker.files.study_data import match_study_data
from fluffle.worker.files.table_parsing.source_files import tables_in

if TYPE_CHECKING:
    import pandas as pd

    from fluffle.worker.files.study_columns.column_matching import TableMatch


class StudyTable:
    """Reads the table whose columns the experiment declares in ``task.columns``.

    Only ``read`` and ``read_frames`` need the data. So a task can build its model from ``inputs``
    and ``classes`` on a machine that has no data.

    Args:
        task: The task. Write ``StudyTable(self)`` in its methods.

    Raises:
        UserError: If the experiment has no ``task.columns``.
    """

    def __init__(self, task: Any) -> None:
        self._task = task
        self._columns: Columns = getattr(getattr(task, "_fluffle", None), "columns", None) or ()
        if not self._columns:
            raise UserError("StudyTable(self) needs a task whose experiment has task.columns.")
        self._features = features_of(self._columns)
        self._target = next(one for one in self._columns if one.role == "target")

    @property
    def columns(self) -> tuple[DeclaredColumn, ...]:
        """The entries of ``task.columns``, with their keys as attributes."""
        return self._columns

    @property
    def inputs(self) -> int:
        """The number of the model's inputs, without files."""
        return sum(len(column.encoding.inputs) for column in self._features)

    @property
    def classes(self) -> tuple[str, ...]:
        """The target's categories, in the order of their numbers. () for a target of numbers."""
        return self._target.categories or ()

    def read(self) -> ClientData:
        """Read the table at the task's ``data_dir``, and encode it in the same way at all sites.

        A site's mapping translates its own table into the declared columns. In a simulation,
        ``data_dir`` may be a folder. Each table in it is then a client with the file's name, and
        ``NAME.toml`` beside a table is its mapping. If the columns contain files, such as scans, a
        folder takes the place of each table.

        Returns:
            The examples as ``ClientData``. If the columns contain files, its ``rows`` have their
            paths.

        Raises:
            UserError: If the table does not fit the declared columns.
        """
        task = self._task
        task._fluffle.has_read_table = True
        if lacks_files():
            return self._encoded({one.name: synthetic_values(one) for one in self._columns}, "")
        mappings = self._mappings()
        fits = [self._fit(*pair) for pair in mappings.items()]
        values = _joined([_values(fit) for fit in fits])
        files = None
        if paths := {one.name: values[one.name] for one in self._columns if one.file}:
            files = FileCells(paths, _joined([*map(_figures, fits)]), self._target.name)
        doubts = tuple(doubt for fit in fits for doubt in fit.doubts)
        data = self._encoded(values, "; ".join(map(self._line, fits)), files, doubts)
        if task.data_dir not in mappings:
            sizes = [len(fit.kept) for fit in fits]
            owners = np.repeat(np.arange(len(sizes), dtype=np.int32), sizes)
            data = replace(data, owners=owners, clients=tuple(map(_client_of, mappings)))
            self._warn_of_differences(dict(zip(data.clients, fits, strict=True)))
        current_readings().add(str(task.data_dir), len(data.y), description_of(data.examples))
        return data

    def read_frames(self) -> dict[str, pd.DataFrame]:
        """Read the same tables as ``read``, but scale, fill and leave out nothing. It needs pandas.

        Returns:
            A data frame for each simulated client, in their order, or a site's only one. Its key is
            the file's name without the ending. Numbers are float64 in the declared unit, and words
            have the declared categories. A cell that is empty or outside its range is NaN.

        Raises:
            UserError: If a table does not fit, or the tables are not as many as the clients.
        """
        with requires_extra("data", "reading tables needs pyarrow"):
            from fluffle.worker.files.study_columns.column_matching import match_file
        task = self._task
        if has_files(self._columns) or task._fluffle.fold.keys:
            raise UserError("read_frames() supports no files, folds or validators. Use read().")
        task._fluffle.has_read_table = True
        if lacks_files():
            return {"": _frame({one: synthetic_values(one) for one in self._columns})}
        mappings = self._mappings()
        if task.clients not in (0, len(mappings)) and not is_at_site():
            raise UserError(
                f"{task.data_dir} has {format_count(len(mappings), 'table')}, but task.clients is "
                f"{task.clients}. Name a folder with one table for each client."
            )
        frames, fits = {}, {}
        for file, mapping in mappings.items():
            fits[_client_of(file)] = fit = match_file(file, self._columns, mapping, np.float64)
            fit.check()
            facts = [format_count(fit.rows, "row"), *fit.notes]
            log_lines(Description(line=line(file.name, facts, [])))
            values = {one.column: np.array(one.values) for one in fit.columns}
            for one in fit.columns:
                if len(one.left_out):
                    values[one.column][one.left_out] = np.nan
            frames[_client_of(file)] = _frame(values)
        self._warn_of_differences(fits)
        return frames

    def _warn_of_differences(self, fits: Mapping[str, TableMatch]) -> None:
        """Numbers in another unit can be within the declared range."""
        names = tuple(one.name for one in self._columns if one.range)
        if not names or len(fits) < 2:
            return
        values = _joined([*map(_values, fits.values())])
        x = np.column_stack([values[name] for name in names])
        owners = np.repeat(np.arange(len(fits)), [len(fit.kept) for fit in fits.values()])
        for text in client_skew_warnings(Description(columns=names, clients=(*fits,)), x, owners):
            log_lines(Description(line=text, has_doubts=True))

    def _mappings(self) -> dict[Path, TableMapping | None]:
        task = self._task
        if task.clients and not is_at_site() and task.data_dir.is_dir():
            return _clients_in(task.data_dir, has_files(self._columns))
        return {task.data_dir: task._fluffle.mapping}

    def _fit(self, data: Path, mapping: TableMapping | None) -> TableMatch:
        fit = match_study_data(data, self._columns, mapping)
        fit.check()
        return fit

    def _line(self, fit: TableMatch) -> str:
        """Returns a line that says how the data were read."""
        inputs = [format_count(self.inputs, "input")] if self._features else []
        facts = [format_count(len(fit.kept), "row"), *inputs, *fit.notes]
        facts += [f"{one.column.name}: {one.text}" for one in fit.columns if one.column.file]
        left_out = [
            f"{format_count(len(one.left_out), 'row')} without a plausible {one.column.name}"
            for one in fit.columns
            if len(one.left_out) and not one.column.file
        ]
        return line(fit.file.name, facts, left_out)

    def _encoded(
        self,
        values: Mapping[str, NDArray[Any]],
        understood: str,
        files: FileCells | None = None,
        doubts: tuple[str, ...] = (),
    ) -> ClientData:
        targets = values[self._target.name]
        x, y = (np.zeros((len(targets), 0), np.float32) for _ in range(2))
        if not self._target.file:
            y = targets.astype(np.int32 if self.classes else np.float32)
        encoded = None
        if self._features:
            table = RawTable(
                np.column_stack([values[one.name] for one in self._features]),
                tuple(one.categories or () for one in self._features),
                tuple(map(_rule, self._features)),
            )
            check_may_learn(table, self._task.data_dir)
            encoded = Encoded(table, table.encoding())
            x = table.inputs(encoded.encoding)
        return ClientData(
            x,
            y,
            classes=self.classes,
            understood=understood,
            doubts=doubts,
            columns=encoded.encoding.inputs if encoded else (),
            columns_are_listed=True,
            encoded=encoded,
            groups=values.get(group_of(self._columns)),
            files=files,
            shared_groups=False,  # as among real sites
        )


def matches_of(task: Any) -> dict[str, TableMatch]:
    """Returns the table of each simulated client, or a site's only one, as ``read`` finds it."""
    table = StudyTable(task)
    return {_client_of(data): table._fit(data, own) for data, own in table._mappings().items()}


def _values(fit: TableMatch) -> dict[str, NDArray[Any]]:
    kept = fit.kept
    values = {one.column.name: np.asarray(one.values)[kept] for one in fit.columns}
    folder = fit.file.absolute()
    for name in (one.column.name for one in fit.columns if one.column.file):
        values[name] = np.array([str(folder / file) for file in values[name]], object)
    return values


def _frame(values: Mapping[DeclaredColumn, NDArray[Any]]) -> pd.DataFrame:
    with requires_extra("pandas", "read_frames() needs pandas"):
        import pandas as pd
    frame = pd.DataFrame({column.name: cells for column, cells in values.items()})
    for column in values:
        if column.categories:
            places = frame[column.name].fillna(-1).astype(int)
            frame[column.name] = pd.Categorical.from_codes(places, column.categories)
    return frame


def _figures(fit: TableMatch) -> dict[str, NDArray[Any]]:
    kept = fit.kept
    return {name: own[kept] for one in fit.columns for name, own in one.figures.items()}


def _joined(tables: Sequence[Mapping[str, NDArray[Any]]]) -> dict[str, NDArray[Any]]:
    return {name: np.concatenate([table[name] for table in tables]) for name in tables[0]}


def _clients_in(folder: Path, are_folders: bool) -> dict[Path, TableMapping | None]:
    places = tables_in(folder)
    if are_folders:
        places = sorted(one for one in folder.glob("[!._]*") if one.is_dir())
    if not places or len({*map(_client_of, places)}) < len(places):
        kind = "folder" if are_folders else "table"
        raise UserError(
            f"{folder} must have one {kind} for each client. Name the data with --data."
        )
    mappings = {place: folder / f"{_client_of(place)}.toml" for place in places}
    for place, mapping in mappings.items() if are_folders else ():
        if not (mapping.exists() or tables_in(place)):
            raise UserError(
                f"In a simulation, each folder in {folder} is a hospital. {place.name} has neither "
                f"a table of its files nor a mapping. Write its layout into {mapping}."
            )
    if unused := format_skipped(unused_files(folder, [*places, *mappings.values()])):
        facts = [format_count(len(places), "client")]
        log_lines(Description(line=line(folder.resolve().name, facts, unused)))
    return {
        place: read_mapping(folder, mapping) if mapping.exists() else None
        for place, mapping in mappings.items()
    }


def _client_of(place: Path) -> str:
    return place.name if place.is_dir() else stem_of(place)


def _rule(column: DeclaredColumn) -> Rule:
    if column.lacks_scale and column.may_be_empty:
        return Rule(column.encoding, ("fill", "standardize"))
    return Rule(column.encoding, ("standardize",) if column.lacks_scale else ())
