"""Makes the rows of a study with files, from a site's table and the layouts in its mapping."""

import glob
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice, permutations
from pathlib import Path
from unicodedata import normalize

import numpy as np
import pyarrow as pa

from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns, DeclaredColumn
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.folder_listing import unused_files
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.files.scans.path_patterns import (
    PathPattern,
    ScanRow,
    outer_join,
    without_ending,
)
from fluffle.worker.files.scans.scan_statistics import CONVERT, is_dicom, is_inside
from fluffle.worker.files.study_columns.column_matching import (
    ColumnMatch,
    has_column,
    match_columns,
    notes_of,
    open_table,
    read_declared_cells,
    warnings_of,
)
from fluffle.worker.files.table_formats.sheet import Sheet, only_features
from fluffle.worker.files.table_parsing import arrow_columns
from fluffle.worker.files.table_parsing.column_values import ColumnReader
from fluffle.worker.files.table_parsing.file_table import FileTable
from fluffle.worker.files.table_parsing.source_files import tables_in
from fluffle.worker.files.unreadable import Unreadable

#: A message names examples from so many entries of the data.
_LOOKED_AT = 1000


class Listing:
    """The examples in a site's folder. All methods raise a UserError for a wrong mapping."""

    def __init__(self, folder: Path, columns: Columns, mapping: TableMapping) -> None:
        self._folder = folder
        self._mapping = mapping
        self._cells = [one for one in columns if not one.file]
        self._layouts = {
            one.name: PathPattern(one.name, pattern)
            for one in columns
            if one.file and (pattern := mapping.of(one.name).path) is not None
        }
        self.placeholders = {name for one in self._layouts.values() for name in one.names}
        others = {*self._layouts, *self.placeholders}
        self._table_files: list[str] = []
        self._table = self._table_with(one.name for one in columns if one.name not in others)
        self._keys = sorted(filter(self._is_in_table, self.placeholders))
        self._notes: list[str] = []
        self._unclear = Unreadable("file")
        self._named = [one for one in self._cells if one.name in self.placeholders - {*self._keys}]
        self._listed = [one for one in self._cells if one not in self._named]
        if self._table and reads_by_patient():  # before the rows get their places
            keys = [*map(self._own, self._keys)]
            read_declared_cells(self._table, self._listed, mapping, keys)
        self._found = self._divided({one.name for one in columns if one.file == "mask"})
        self.rows = self._joined()

    @property
    def notes(self) -> list[str]:
        """What a person should know, after the cells were read."""
        of_table = notes_of(self._table) if self._table else ()
        return [*of_table, *self._notes, *self._unclear.warnings]

    @property
    def warnings(self) -> list[str]:
        """Those of the notes that are warnings."""
        return [*(warnings_of(self._table) if self._table else ()), *self._unclear.warnings]

    def files(self, column: DeclaredColumn) -> list[str]:
        """Returns each row's file, or where it would be; "" for an empty cell."""
        entry = self._mapping.of(column.name)
        stated = entry.model_dump(exclude_defaults=True)
        if len(stated) > 1 or not stated.keys() <= {"name", "path"}:
            raise UserError(
                f"The mapping of {column.name} has {' and '.join(stated)}, but a column of files "
                "takes either name or path. Fluffle does not change what a file contains."
            )
        if layout := self._layouts.get(column.name):
            return [row.files.get(column.name) or layout.expected(row) for row in self.rows]
        table = self._table
        assert table is not None
        if not self._is_in_table(column.name):
            raise UserError(
                f"{table.source} has no column {self._own(column.name)!r}, only "
                f"{format_names(table.sheet.names, 20)}. In the mapping, give {column.name} the "
                "name of a "
                'column with paths, or a layout such as path = "scans/{patient}.nii.gz".'
            )
        whole = table.sheet.columns[table.place_of(self._own(column.name))]
        cells = arrow_columns.texts(arrow_columns.cells_of(whole, table.rows))
        return [self._path_in(cells[row.in_table or 0]) for row in self.rows]

    def unused(self, used: Iterable[str]) -> list[str]:
        """Returns all files but these and the table. A used link also uses its target."""
        top = self._folder.resolve()
        paths = [top / name for name in (*used, *self._table_files) if os.path.isfile(top / name)]
        return unused_files(top, [*paths, *map(os.path.realpath, paths)])

    def near_miss_warnings(self, unused: Iterable[str]) -> Iterator[str]:
        """Yields a warning about scans that a layout nearly finds, unless it has found a copy."""
        found = {without_ending(file) for files in self._found.values() for file in files}
        others = [file for file in unused if without_ending(file) not in found]
        if near := {file for one in self._layouts.values() for file in one.near_misses(others)}:
            yield (
                f"the paths miss {format_count(len(near), 'file')} only by the ending or the "
                f"letter case: {format_names(sorted(near), 3)}. Rename or convert them, or end "
                "the paths with a *, as in .nii*"
            )

    def _divided(self, masks: set[str]) -> dict[str, set[str]]:
        """Returns the files of each layout. A file that fits two belongs to the narrower one, so
        ``{patient}.nii`` leaves p1_gt.nii to ``{patient}_gt.nii``.
        """
        found = {name: layout.files(self._folder) for name, layout in self._layouts.items()}
        own = dict(found)
        for wide, narrow in permutations(self._layouts.values(), 2):
            many, few = found[wide.column], found[narrow.column]
            is_narrower = few < many or (many - few and narrow.fixed_length > wide.fixed_length)
            if reads_by_patient():  # one file must not decide whose all others are
                is_narrower = narrow.narrowness > wide.narrowness
            # One of a patient's visits may also be the baseline of all of them.
            are_alike = (wide.column in masks) == (narrow.column in masks)
            if is_narrower and not (are_alike and {*narrow.names} < {*wide.names}):
                own[wide.column] = own[wide.column] - few
        return own

    def _path_in(self, cell: str) -> str:
        """Windows writes other slashes, and a Mac spells an ä with two characters."""
        path = cell.strip().replace("\\", "/")
        spellings = path, normalize("NFC", path), normalize("NFD", path)
        return next((one for one in spellings if os.path.exists(self._folder / one)), path)

    def cell_fits(self) -> list[ColumnMatch]:
        """Returns how the columns without files fit, with a value for each row."""
        if self._table is None:
            return [self._of_placeholder(one) for one in self._cells]
        places = [row.in_table or 0 for row in self.rows]
        fits = match_columns(self._table, self._listed, self._mapping)
        return [*(_at(one, places) for one in fits), *map(self._of_placeholder, self._named)]

    def _of_placeholder(self, column: DeclaredColumn) -> ColumnMatch:
        # A row without this placeholder lacks a file, and is left out for this reason.
        cells = [row.keys.get(column.name) for row in self.rows]
        known = [cell.encode(errors="backslashreplace").decode() for cell in cells if cell] or [""]
        sheet = Sheet(
            [self._own(column.name)],
            [pa.chunked_array([known])],
            lambda at: f"{{{column.name}}} = {known[at]}",
            has_only_examples=True,
        )
        table = FileTable("the paths", sheet, only_features((), self._mapping.decimal))
        (fit,) = match_columns(table, [column], self._mapping)
        self._notes += warnings_of(table)
        places = (np.cumsum([*map(bool, cells)]) - 1) % len(known)
        is_read = np.isin(places, table.rows)
        fit = _at(fit, np.where(is_read, np.searchsorted(table.rows, places), 0).tolist())
        return replace(fit, left_out=np.union1d(fit.left_out, np.flatnonzero(~is_read)))

    def _own(self, column: str) -> str:
        return self._mapping.of(column).name or column

    def _is_in_table(self, column: str) -> bool:
        return self._table is not None and has_column(self._table, self._own(column))

    def _table_with(self, columns: Iterable[str]) -> FileTable | None:
        wanted = self._mapping.own_names(columns)
        if self._mapping.table is not None:
            files = [self._folder / self._mapping.table]
        elif not wanted:
            return None
        elif len(files := self._tables_with(wanted)) != 1:
            raise UserError(
                f"The study needs {format_names(wanted)}, and {self._folder} has "
                f'{format_count(len(files), "table")}. In the mapping, name one with table = "…", '
                'or give each column of files a layout, such as path = "scans/{patient}.nii.gz", '
                f"with the study's name for the patient. {self._contents()}"
            )
        if not is_inside(files[0], self._folder):
            raise UserError(f"The table {files[0]} must be inside the data, {self._folder}.")
        self._table_files = [str(files[0].absolute())]
        return open_table(files[0], wanted, self._mapping)

    def _tables_with(self, wanted: list[str]) -> list[Path]:
        files = tables_in(self._folder)
        if len(files) < 2 or not reads_by_patient():
            return files
        fitting = []  # a patient's scans may come with a table of their own
        for file in files:
            with suppress(UserError):
                table = open_table(file, wanted, self._mapping)
                if all(has_column(table, name) for name in wanted):
                    fitting.append(file)
        return fitting

    def _joined(self) -> list[ScanRow]:
        rows = self._rows_of_table()
        known = {*self._keys}
        # A layout with more placeholders can link two others.
        for layout in sorted(self._layouts.values(), key=lambda one: -len(one.names)):
            found = layout.rows(self._folder, self._found[layout.column], self._unclear)
            self._unclear.check_rest(len(found))
            if not found:
                raise UserError(f"No file has the path {layout.pattern}. {self._contents()}")
            shared = [name for name in layout.names if name in known]
            if rows and not shared:
                others = f"the columns of {self._table.source} or " if self._table else ""
                raise UserError(
                    f"The path {layout.pattern} has no placeholder in common with {others}the "
                    "other paths. If the table has another name for it, map this name, as in "
                    'patient = { name = "participant_id" }.'
                )
            rows = outer_join(rows, found, shared, self._unclear)
            known.update(layout.names)
        if self._table is None:
            return rows
        if stray := [name for row in rows if row.in_table is None for name in row.files.values()]:
            self._notes.append(
                f"left out, without a row in {self._table.source}: {format_names(stray, 4)}"
            )
        return [row for row in rows if row.in_table is not None]

    def _rows_of_table(self) -> list[ScanRow]:
        if self._table is None:
            return []
        cells = {
            name: ColumnReader.named(self._table, self._own(name)).identifiers("group").tolist()
            for name in self._keys
        }
        places = range(len(self._table.rows))
        return [ScanRow({name: own[at] for name, own in cells.items()}, {}, at) for at in places]

    def _contents(self) -> str:
        entries = islice(glob.iglob("**", root_dir=self._folder, recursive=True), _LOOKED_AT)
        files = sorted(name for name in entries if (self._folder / name).is_file())
        if not files:
            return "The data have no files."
        shown = format_names([*dict.fromkeys([files[0], files[len(files) // 2], files[-1]])])
        remedy = f" {CONVERT}." if any(map(is_dicom, files)) else ""
        return f"The data have files such as {shown}.{remedy}"


def _at(fit: ColumnMatch, places: list[int]) -> ColumnMatch:
    if fit.values is None:
        return fit
    left_out = np.flatnonzero(np.isin(places, fit.left_out))
    return replace(fit, values=fit.values[places], left_out=left_out)
