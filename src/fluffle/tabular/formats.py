"""The formats that a user can choose for a table, and its output in one of them."""

from collections.abc import Sequence
from pathlib import Path

from fluffle.base.errors import UserError
from fluffle.base.output_files import explain_os_errors
from fluffle.tabular.csv import as_csv
from fluffle.tabular.json import as_json
from fluffle.tabular.latex import as_latex
from fluffle.tabular.markdown import as_markdown
from fluffle.tabular.parquet import write_parquet
from fluffle.tabular.rows import Row
from fluffle.tabular.table import PrintedTable

#: The ending of files in each format.
SUFFIXES = {
    "csv": ".csv",
    "parquet": ".parquet",
    "json": ".json",
    "latex": ".tex",
    "markdown": ".md",
}
FORMAT_BY_SUFFIX = {suffix: kind for kind, suffix in SUFFIXES.items()}
#: The formats for people, with their renderers. The other formats take rows.
PAPER_FORMATS = {"latex": as_latex, "markdown": as_markdown}


def check_format(kind: str) -> None:
    """Raises: UserError if there is no such format."""
    if kind not in SUFFIXES:
        raise UserError(f"--format {kind}: choose {', '.join(SUFFIXES)}")


def export_tables(tables: Sequence[PrintedTable], kind: str, path: Path | None) -> str | None:
    """Write the tables to a file in LaTeX or Markdown. Without a path, return them as text."""
    return _write_or_return("\n".join(map(PAPER_FORMATS[kind], tables)), path)


def export_rows(rows: Sequence[Row], kind: str, path: Path | None) -> str | None:
    """Write the rows to a file in CSV, JSON or Parquet. Without a path, return them as text."""
    if kind != "parquet":
        return _write_or_return(as_csv(rows) if kind == "csv" else as_json(rows), path)
    if path is None:
        raise UserError("--format parquet needs a file. Add --out FILE.parquet.")
    write_parquet(rows, path)
    return None


def _write_or_return(text: str, path: Path | None) -> str | None:
    if path is None:
        return text
    with explain_os_errors(f"write {path}"):
        path.write_text(text, encoding="utf-8")
    return None
