"""Reads a site's data as a study's columns: one table, or a folder with files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from fluffle.base.errors import requires_extra
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns, has_files

if TYPE_CHECKING:
    from fluffle.worker.files.study_columns.column_matching import TableMatch

#: Gets the number of examples whose files are read, and the number of all.
Progress = Callable[[int, int], None]


def match_study_data(
    data: Path, columns: Columns, mapping: TableMapping | None, progress: Progress | None = None
) -> TableMatch:
    """Returns how each column fits. Raises: UserError if the data give no rows."""
    if has_files(columns):
        with requires_extra("scans", "a study with files needs {}"):
            from fluffle.worker.files.scans.folder_check import match_folder
        return match_folder(data, columns, mapping or TableMapping(), progress or (lambda *_: None))
    with requires_extra("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.study_columns.column_matching import match_file
    return match_file(data, columns, mapping)
