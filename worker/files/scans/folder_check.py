"""Says how a site's folder fits a study with files. No code of the study runs here."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns, grid_of, group_of
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.files.scans.column_checks import fault_of, match_file_column
from fluffle.worker.files.scans.listing import Listing
from fluffle.worker.files.scans.scan_statistics import Fault, ScanFacts, facts_of_file
from fluffle.worker.files.study_columns.column_matching import TableMatch, undeclared_notes


class FolderMatch(TableMatch):
    """``file`` is the folder in which the paths begin."""

    @property
    def verdict(self) -> str:
        """The result in one sentence."""
        if self.misfits:
            return super().verdict
        groups = np.asarray(next(one.values for one in self.columns if one.column.role == "group"))
        kept = self.kept
        patients = len(np.unique(groups))
        complete = patients - len(np.unique(np.delete(groups, kept)))
        return (
            f"{self.file} fits: {complete:,} of {format_count(patients, 'patient')} are complete, "
            f"and the study uses {len(kept):,} of {format_count(self.rows, 'example')}."
        )


def match_folder(
    folder: Path, columns: Columns, mapping: TableMapping, progress: Callable[[int, int], None]
) -> TableMatch:
    """Reads every file. Raises: UserError if the mapping gives no complete example."""
    if not folder.is_dir():
        raise UserError(
            f"{folder} is no folder. The study needs files: name the folder that has all of them, "
            "and the table if there is one."
        )
    listing = Listing(folder, columns, mapping)
    fits = {one.column.name: one for one in listing.cell_fits()}
    names = {one.name: listing.files(one) for one in columns if one.file}
    count = len(listing.rows)
    found: dict[str, list[ScanFacts | Fault]] = {name: [] for name in names}
    for row in range(count):
        progress(row, count)
        for name, one in _check_files(folder, columns, {n: own[row] for n, own in names.items()}):
            found[name].append(one)
    progress(count, count)
    for column in filter(lambda one: one.file, columns):
        shown = [name or "an empty cell" for name in names[column.name]]
        fits[column.name] = match_file_column(column, shown, found[column.name])
    notes = [*listing.notes, *undeclared_notes(mapping, [*fits, *listing.placeholders])]
    if (groups := fits[group_of(columns)].values) is not None:
        notes += _shared(names, groups.tolist())
    fit = FolderMatch(folder, [fits[one.name] for one in columns], count, notes)
    if not (fit.misfits or len(fit.kept)):
        texts = " ".join(f"{name}: {fits[name].text}." for name in names)
        raise UserError(f"{folder} has no complete example. {texts}")
    return fit


def _check_files(
    folder: Path, columns: Columns, files: Mapping[str, str]
) -> Iterator[tuple[str, ScanFacts | Fault]]:
    """Yields the result for each file of one example."""
    grids = {one: grid_of(one, columns) for one in columns if one.file}
    read = {
        one.name: facts_of_file(folder, files[one.name], grid.file == "volume", one.file == "mask")
        for one, grid in grids.items()
    }
    for column, grid in grids.items():
        own, other = read[column.name], read[grid.name]
        if isinstance(own, ScanFacts):
            own = fault_of(column, own, other if isinstance(other, ScanFacts) else None) or own
        yield column.name, own


def _shared(names: Mapping[str, Sequence[str]], groups: Sequence[str]) -> Iterator[str]:
    """Such a file may be trained on and held out."""
    for column, files in names.items():
        pairs = [*zip(files, groups, strict=True)]
        last = dict(pairs)
        if twice := sorted({file for file, group in pairs if file and last[file] != group}):
            yield f"several patients have the same {column}: {format_names(twice, 3)}"
