"""The arguments with which today's readers read a file as an earlier release read it.

If a release changes how a reader reads a file, the old reading must stay here, for old runs.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fluffle.schemas.metadata.provenance import FIRST_RELEASE
from fluffle.worker.data.stored_readings import release_in_use
from fluffle.worker.files.folder_listing import visible_entries

#: Releases up to 0.9.0 read a header that was not UTF-8 in this encoding.
CODE_PAGE = "cp1252"
_FIRST_PICTURES = ("*.png", "*.jpg", "*.jpeg", "*.bmp", "*.gif", "*.webp")
_FIRST_TABLES = {"read_csv": (".csv", ".tsv"), "read_parquet": (".parquet",)}


def with_defaults(reader: str, path: Path, given: dict[str, Any]) -> dict[str, Any]:
    """Returns the user's arguments for a reader, with the defaults of the run's release."""
    release = release_in_use()
    if release is None:
        return given
    defaults = _defaults_of(release, reader, path, given)
    return given | {key: value for key, value in defaults.items() if given.get(key) is None}


def has_newer_order(classes: Sequence[str], given: Mapping[str, Any]) -> bool:
    """Returns whether release 0.1.0 has numbered these classes otherwise, with these arguments."""
    is_chosen = given.get("classes") is not None or "class_order" in given
    return not is_chosen and list(classes) != sorted(classes)


def _defaults_of(release: str, reader: str, path: Path, given: Mapping[str, Any]) -> dict[str, Any]:
    if reader == "read_images" and release == FIRST_RELEASE:
        return {
            "class_order": "text",
            "files": _FIRST_PICTURES,
            "background": None,
            "rotate": False,
        }
    if reader == "read_images":
        return {"files": "*", "background": "white"}
    if reader not in _FIRST_TABLES:
        return {}
    if release == FIRST_RELEASE:
        return _of_first_tables(reader, path, given)
    return {"files": "*"} if path.is_dir() else {}


def _of_first_tables(reader: str, path: Path, given: Mapping[str, Any]) -> dict[str, Any]:
    arguments: dict[str, Any] = {"class_order": "text", "keep_index": True, "keep_totals": True}
    arguments["decimal"] = "."
    files = [file for file in visible_entries(path) if file.suffix.lower() in _FIRST_TABLES[reader]]
    if files:
        arguments["files"] = sorted({f"*{file.suffix}" for file in files})
        arguments["by_file"] = given.get("client") is None
    if isinstance(given.get("target"), str) and given.get("classes") is None:
        arguments["target_kind"] = _first_target_kind(reader, next(iter(files), path), given)
    return arguments


def _first_target_kind(reader: str, file: Path, given: Mapping[str, Any]) -> str | None:
    """Release 0.1.0 read a target as numbers only if Arrow did. Returns None if Arrow cannot read
    the column, and leaves it to the reader to explain why.
    """
    try:
        import pyarrow as pa
        from pyarrow import csv, parquet
    except ImportError:
        return None
    target = given["target"]
    try:
        if reader == "read_parquet":
            schema = parquet.read_schema(file)
        else:
            delimiter = "\t" if file.suffix == ".tsv" else given.get("delimiter") or ","
            # In one block, the type of a column follows from all of its cells.
            size = min(file.stat().st_size + 1, 2**31 - 1)
            schema = csv.read_csv(
                file,
                csv.ReadOptions(block_size=size, encoding=given.get("encoding") or "utf-8"),
                csv.ParseOptions(delimiter=delimiter, invalid_row_handler=lambda _: "skip"),
                csv.ConvertOptions(decimal_point=given.get("decimal") or "."),
            ).schema
        kind = schema.field([name.strip() for name in schema.names].index(target)).type
    except OSError, ValueError, LookupError, pa.ArrowException:
        return None
    is_number = pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_boolean(kind)
    return "numbers" if is_number else "classes"
