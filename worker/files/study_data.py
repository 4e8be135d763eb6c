"""Reads a site's data as a study's columns: one table, or a folder with files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from fluffle.base.errors import needs
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns, has_files

if TYPE_CHECKING:
    from fluffle.worker.files.study_columns.column_matching import Fit

#: Gets the number of examples whose files are read, and the number of all.
Progress = Callable[[int, int], None]


def study_fit(
    data: Path, columns: Columns, mapping: TableMapping | None, progress: Progress | None = None
) -> Fit:
    """Returns how each column fits. Raises: UserError if the data give no rows."""
    if has_files(columns):
        with needs("scans", "a study with files needs {}"):
            from fluffle.worker.files.scans.folder_check import fit_of_folder
        return fit_of_folder(
            data, columns, mapping or TableMapping(), progress or (lambda *_: None)
        )
    with needs("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.study_columns.column_matching import fit_of
    return fit_of(data, columns, mapping)
