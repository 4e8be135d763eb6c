"""Says how a site's folder fits a study with files. No code of the study runs here."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import numpy as np

from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns, grid_of, group_of
from fluffle.worker.data.groups import count_groups
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.folder_listing import companion_warnings
from fluffle.worker.files.reading_summary import format_count, format_names, format_skipped
from fluffle.worker.files.scans.column_checks import fault_of, match_file_column, monai_obstacle
from fluffle.worker.files.scans.listing import Listing
from fluffle.worker.files.scans.scan_statistics import Fault, ScanFacts, facts_of_file
from fluffle.worker.files.study_columns.column_matching import (
    MAX_LEFT_OUT,
    TableMatch,
    undeclared_notes,
)

#: The usual names of the folders of a split, including those of nnU-Net.
_TRAINING = re.compile(r"(?<![a-z])(train(ing)?|imagesTr)(?![a-z])", re.IGNORECASE)
_HELD_OUT = re.compile(r"(?<![a-z])(val(id(ation)?)?|test(ing)?|imagesTs)(?![a-z])", re.IGNORECASE)


class FolderMatch(TableMatch):
    """``file`` is the folder in which the paths begin."""

    @property
    def verdict(self) -> str:
        """The result in one sentence."""
        if self.misfits:
            return super().verdict
        groups = np.asarray(next(one.values for one in self.columns if one.column.role == "group"))
        kept = self.kept
        patients = count_groups(groups)
        complete = patients - count_groups(np.delete(groups, kept))
        return (
            f"{self.file} fits: {complete:,} of {format_count(patients, 'patient')} are complete, "
            f"and the study uses {len(kept):,} of {format_count(self.rows, 'example')}."
            + (f" Read the {format_count(len(self.doubts), 'warning')}." if self.doubts else "")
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
    fit = FolderMatch(folder, [fits[one.name] for one in columns], count, notes)
    if not (fit.misfits or len(fit.kept)):
        texts = " ".join(f"{name}: {fits[name].text}." for name in names)
        raise UserError(f"{folder} has no complete example. {texts}")
    rows = range(count) if fit.misfits else fit.kept.tolist()
    used = {name: {own[row]: found[name][row] for row in rows} for name, own in names.items()}
    unused = listing.unused(file for own in used.values() for file in own)
    # The columns name the files to correct. The sound files of these examples are only counted.
    of_examples = {file for own in names.values() for file in own}.intersection(unused)
    left_out = format_skipped([file for file in unused if file not in of_examples])
    if of_examples:
        left_out.append(f"{format_count(len(of_examples), 'file')} of incomplete examples")
    if left_out:
        notes.append(f"left out: {', '.join(left_out)}")
    doubts = [*listing.near_miss_warnings(unused), *_file_warnings(used)]
    if (groups := fits[group_of(columns)].values) is not None:
        doubts += _shared(names, groups.tolist())
    if reads_by_patient() and len(rows) < (1 - MAX_LEFT_OUT) * count:
        doubts.append(f"only {len(rows):,} of {count:,} examples can be used")
    notes += [f"warning: {one}" for one in doubts]
    return replace(fit, notes=notes, doubts=[*listing.warnings, *doubts])


def _file_warnings(used: Mapping[str, Mapping[str, ScanFacts | Fault]]) -> Iterator[str]:
    """used: the files of each column."""
    yield from _split_warnings(next(iter(used.values())))
    for files in used.values():
        obstacles = defaultdict(list)
        for file, facts in files.items():
            if isinstance(facts, ScanFacts) and facts.monai_obstacle:
                obstacles[facts.monai_obstacle].append(file)
        for obstacle, own in obstacles.items():
            yield (
                f"MONAI's LoadImage fails on or misreads {format_count(len(own), 'file')} "
                f"{obstacle}: {format_names(own, 3)}. Correct them, unless the study's code "
                "handles this"
            )
        yield from companion_warnings(map(Path, files), "move them, or list the files in a table")
    for first, second in combinations(used, 2):
        if both := [file for file in used[first] if file and file in used[second]]:
            yield f"the same file is both {first} and {second}: {format_names(both, 3)}"


def _split_warnings(files: Iterable[str]) -> Iterator[str]:
    each = [{*Path(file).parent.parts} for file in files if file] or [set()]
    folders = sorted(each[0].union(*each) - each[0].intersection(*each))
    training, held_out = ([*filter(one.search, folders)] for one in (_TRAINING, _HELD_OUT))
    if training and held_out:
        yield (
            f"the folders {training[0]} and {held_out[0]} look like an existing split, but the "
            f"study mixes them and makes its own. To keep {held_out[0]} out of the training, let "
            f"the paths name only {training[0]}"
        )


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
            image = other if isinstance(other, ScanFacts) else None
            fault, obstacle = fault_of(column, own, image), monai_obstacle(own, image)
            if obstacle and (column.reader or grid.reader):
                fault = fault or Fault(obstacle)
            own = fault or own._replace(monai_obstacle=obstacle)
        yield column.name, own


def _shared(names: Mapping[str, Sequence[str]], groups: Sequence[str]) -> Iterator[str]:
    """Such a file may be trained on and held out."""
    for column, files in names.items():
        pairs = [*zip(files, groups, strict=True)]
        last = dict(pairs)
        if twice := sorted({file for file, group in pairs if file and last[file] != group}):
            yield f"several patients have the same {column}: {format_names(twice, 3)}"
