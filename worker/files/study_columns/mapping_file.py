"""Reads the file in which a site maps its table to the columns of studies."""

from pathlib import Path

from pydantic import ValidationError

from fluffle.base.errors import printable
from fluffle.base.toml_file import read_toml
from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import ColumnMapping, TableMapping

MAPPING = "mapping.toml"


def read_mapping(site_folder: Path, file: Path | None = None) -> TableMapping | None:
    """Returns the mapping in this file, or else that in the folder, if any."""
    path = file or site_folder / MAPPING
    if file is None and not path.exists():
        return None
    try:
        return TableMapping.model_validate(read_toml(path))
    except ValidationError as error:
        first = error.errors()[0]
    key = printable(".".join(map(str, first["loc"])), 200)
    # TOML reads a.b = … as a table inside a. Only columns and codes are tables of their own.
    has_dot = len(first["loc"]) > 2 and isinstance(first["input"], dict)
    hint = '. A name or code with a dot needs quotes: "a.b" = …' if has_dot else ""
    if first["type"] == "extra_forbidden":
        table = TableMapping if len(first["loc"]) == 1 else ColumnMapping
        allowed = ", ".join(table.model_fields)
        raise UserError(f"{path}: unknown key {key}. Allowed: {allowed}{hint}")
    if first["type"] == "model_type":
        raise UserError(f'{path}: {key} must be a table, such as {{ name = "Alter" }}')
    raise UserError(f"{path}: {key}: {first['msg']}{hint}")
