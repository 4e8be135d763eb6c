"""Protects existing files from commands, and reports which file a command could not write."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from fluffle.base.errors import UserError


@contextmanager
def explain_os_errors(do: str) -> Iterator[None]:
    """Inside this context, an OSError becomes a UserError such as "Cannot write report.csv: …".

    do: what the caller tries, such as "write report.csv".
    """
    try:
        yield
    except OSError as error:
        raise UserError(f"Cannot {do}: {error.strerror or error}") from None


def check_output_file(path: Path, suffixes: Collection[str], option: str) -> None:
    """Raises: UserError if this path is a folder, or a file of another kind.

    suffixes: endings of files that may be replaced. option: the flag that named the path.
    """
    free = path.is_dir() and (not any(path.iterdir()) or (path / "saved_model.pb").exists())
    if path.exists() and not free and path.suffix not in suffixes:
        raise UserError(
            f"{option} {path} already exists and is not a {' or '.join(sorted(suffixes))} file. "
            "Choose another name, or move the file. Nothing was changed."
        )


def check_output_folder(folder: Path, files: Collection[str], page: str, ours: str) -> None:
    """Raises: UserError if a report in this folder would replace a file that is not from a report.

    page: the name of the report's page. ours: a text near the top of every such page.
    """
    try:
        with (folder / page).open("rb") as file:
            known = ours.encode() in file.read(4096)
    except OSError:
        known = False
    found = next((name for name in (page, *files) if (folder / name).exists()), None)
    if found is not None and not known:
        raise UserError(
            f"{folder / found} already exists and is not from an earlier report. Choose another "
            "--out, or move the file. Nothing was changed."
        )
