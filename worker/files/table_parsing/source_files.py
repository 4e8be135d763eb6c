"""Chooses the tables at a path, and decides what names their clients."""

import re
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from fluffle.schemas import UserError
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.folder_listing import (
    ChosenFiles,
    Patterns,
    check_clients,
    choose_files,
    compressed_endings,
    parts_of_data_set,
    split_folder_hint,
    stem_of,
    visible_entries,
)
from fluffle.worker.files.table_formats.sheet import ColumnRequest

_TEXTS = (".csv", ".tsv")
_WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
#: The endings of tables, in groups. Of a folder, only the first group that occurs is read.
TABLE_SUFFIXES = (
    _TEXTS,
    (".tab", *compressed_endings([*_TEXTS, ".tab"])),
    _WORKBOOKS,
    compressed_endings(_WORKBOOKS),
)
PARQUET_SUFFIXES = ((".parquet",), (".pq", *compressed_endings([".parquet", ".pq"])))
#: Files in which Spark and Dask save one table: part-00000-5f1….parquet, part.0.parquet.
_PIECE = re.compile(r"part(?:-\d{5}\b|\.\d+$).*")

#: Spark and pandas save a column in the names of folders, such as ``site=north``. This is the value
#: for the rows whose cell is empty.
_EMPTY = "__HIVE_DEFAULT_PARTITION__"


class TableSource(NamedTuple):
    """The files to read, and what names their clients."""

    path: Path
    choice: ChosenFiles
    #: The column that names the clients, or None.
    client: str | None
    #: Whether each file is a client.
    by_file: bool = False

    def cells_in_path(self, file: Path) -> dict[str, str]:
        return cells_in_path(file, self.path)


def tables_in(folder: Path) -> list[Path]:
    """Returns a folder's tables of any format."""
    suffixes = tuple(chain(*TABLE_SUFFIXES, *PARQUET_SUFFIXES))
    files = [file for file in folder.iterdir() if file.name.lower().endswith(suffixes)]
    # Other programs leave hidden copies and lock files.
    return sorted(file for file in files if not file.name.startswith((".", "~$")))


def source_of(
    path: Path,
    formats: Sequence[Sequence[str]],
    wanted: ColumnRequest,
    files: str | Sequence[str] | None,
    by_file: bool | None,
) -> TableSource:
    """formats: groups of suffixes. The others are arguments of ``read_csv``."""
    if by_file and wanted.client is not None:
        raise UserError("by_file=True and client= both name the clients. Omit one of them.")
    if not path.is_dir():
        if files is not None and path.exists():
            raise UserError(f"{path} is not a folder. Omit files=")
        return TableSource(path, ChosenFiles([path], [], []), wanted.client, bool(by_file))
    patterns = Patterns.of(files)
    if reads_by_patient():  # one file must not decide which others are read, or whose they are
        choice = choose_files(path, [*partitioned_paths(path)], [[*chain(*formats)]], patterns)
        if not (patterns.included or wanted.client or by_file is not None):
            check_clients(choice.files, split_folder_hint)
        endings = sorted({file.suffix.lower() for file in choice.files})
        if len(endings) > 1 and not patterns.included:
            choice.doubts.append(
                f"[dp_sgd] reads the files of all formats: {', '.join(endings)}. If some are "
                'copies, choose the others with files=. Otherwise, add files="*"'
            )
        return TableSource(path, choice, wanted.client, not wanted.client and by_file is not False)
    try:
        choice = choose_files(path, visible_entries(path), formats, patterns)
    except UserError:
        choice = choose_files(path, [*partitioned_paths(path)], formats, patterns)
    if wanted.client is not None or by_file is not None:
        parts = [] if patterns.included or by_file else parts_of_data_set(choice.files)
        if parts:
            names = " and ".join(part.name for part in parts)
            choice.doubts.append(f"{names} are read together. To read only one, name it in files=")
        return TableSource(path, choice, wanted.client, bool(by_file))
    in_path = cells_in_path(choice.files[0], path)
    columns = [name for name in in_path if name not in wanted.named]
    if len(columns) > 1:
        raise UserError(
            f"{path} is partitioned by {' and '.join(columns)}. Name the clients' column in "
            "client=, or write by_file=False if there are no clients."
        )
    if in_path:
        return TableSource(path, choice, next(iter(columns), None))
    if not patterns.included:
        check_clients(choice.files, split_folder_hint)
    are_pieces = all(_PIECE.fullmatch(stem_of(file)) for file in choice.files)
    return TableSource(path, choice, None, by_file=not are_pieces)


def client_of(file: Path) -> str:
    """Returns the name of a file as a client."""
    is_piece = "=" in file.parent.name or _PIECE.fullmatch(stem_of(file))
    return file.parent.name if is_piece and reads_by_patient() else stem_of(file)


def partitioned_paths(folder: Path) -> Iterator[Path]:
    """Yields what a folder contains. For a subfolder ``COLUMN=VALUE``, yields what it contains."""
    for path in visible_entries(folder):
        if path.is_dir() and "=" in path.name:
            yield from partitioned_paths(path)
        else:
            yield path


def cells_in_path(file: Path, top: Path) -> dict[str, str]:
    """Returns the cell that all rows of a file have, for each column that its folders name."""
    cells = {}
    for folder in file.relative_to(top).parts[:-1]:
        column, _, value = folder.partition("=")
        cells[unquote(column)] = "" if value == _EMPTY else unquote(value)
    return cells
