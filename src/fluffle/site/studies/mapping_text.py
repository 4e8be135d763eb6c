"""Shows an approval's copy of a mapping, and how its file has changed since."""

from difflib import unified_diff
from pathlib import Path
from typing import NamedTuple

from fluffle.base.errors import UserError, describe
from fluffle.base.toml_text import key_text, value_text
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.site.studies.named_paths import checked
from fluffle.site.studies.review import escape_unprintable
from fluffle.site.studies.store import NO_MAPPING, Decision
from fluffle.worker.files.study_columns.mapping_file import MAPPING, read_mapping


class MappingChange(NamedTuple):
    """How a mapping's file differs from an approval's copy."""

    file: Path
    #: Approved lines begin with "-", and the file's with "+". Or why the file cannot be read.
    lines: list[str]

    @property
    def heading(self) -> str:
        """The sentence above the lines."""
        text = f"{self.file} differs from the approved mapping (- approved, + in the file):"
        return escape_unprintable(text)


def mapping_lines(mapping: TableMapping | None) -> list[str]:
    """Returns a mapping as the lines of its file."""
    if mapping is None:
        return []
    options = mapping.model_dump(exclude_defaults=True)
    columns = options.pop("columns", {})
    of_file, of_columns = (
        [escape_unprintable(f"{key_text(key)} = {value_text(value)}") for key, value in one.items()]
        for one in (options, columns)
    )
    return [*of_file, "[columns]", *of_columns]


def mapping_change(site_folder: Path, approval: Decision) -> MappingChange | None:
    """Returns None if the approval's file is gone, or still has the same mapping."""
    file = site_folder / (approval.mapping_file or MAPPING)
    if approval.mapping_file == NO_MAPPING or not file.exists():
        return None
    try:
        with checked("mapping", file):
            present = read_mapping(site_folder, file)
    except UserError as error:
        return MappingChange(file, [escape_unprintable(describe(error))])
    if present == approval.mapping:
        return None
    lines = [*unified_diff(mapping_lines(approval.mapping), mapping_lines(present), n=0)][2:]
    return MappingChange(file, [line for line in lines if not line.startswith("@@")])
