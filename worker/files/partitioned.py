"""Reads the names of folders such as ``site=north``, in which Spark and pandas save a column."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

from fluffle.worker.files.folders import inside

#: The value in the name of the folder with the rows whose cell is empty.
_EMPTY = "__HIVE_DEFAULT_PARTITION__"


def partitioned_paths(folder: Path) -> Iterator[Path]:
    """Yields what a folder contains. For a subfolder ``COLUMN=VALUE``, yields what it contains."""
    for path in inside(folder):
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
