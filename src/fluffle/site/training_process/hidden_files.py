"""Finds files that the sandbox hides, and that a task could skip without an error."""

import os
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from fluffle.plugins.code_files import CodeFiles

#: The search for links ends after so many files and folders.
_MAX_ENTRIES = 100_000


class Links(NamedTuple):
    """What the links in a site's data need."""

    #: The links whose targets are not in the data.
    leaving: list[str]
    #: The paths by which the other links enter the data, such as /scratch/scans for /gpfs/scans.
    entrances: set[Path]


def links_in(data: Path, hidden: list[Path]) -> Links:
    """Returns the links in this folder and in its folders. hidden: folders that are no data."""
    inside = data.resolve()
    left_out = [folder for folder in hidden if folder.is_relative_to(inside)]

    def is_inside(path: Path | str) -> bool:
        real = Path(os.path.realpath(path))
        return real.is_relative_to(inside) and not any(map(real.is_relative_to, left_out))

    found = Links([], set())
    for link in filter(os.path.islink, islice(_entries(inside), _MAX_ENTRIES)):
        target = Path(os.path.normpath(Path(link).parent / os.readlink(link)))
        if is_inside(link) and is_inside(target):
            found.entrances.add(next(filter(is_inside, reversed(target.parents)), target))
        else:
            found.leaving.append(link)
    return found


def files_named_in(code: CodeFiles, folder: Path, data: Path) -> list[str]:
    """Returns the other files in the code's folder whose names occur in the code."""
    text = b"".join(code.values()).decode(errors="replace")
    words = {word.lstrip("./") for word in re.findall(r"[\w./-]+", text)}
    return [
        str(file)
        for file in folder.glob("*.*")
        if file.name not in code
        and {file.name, str(file).lstrip("/")} & words
        and not file.is_relative_to(data.resolve())
    ]


def _entries(data: Path) -> Iterator[str]:
    for folder, folders, files in os.walk(data):
        yield from (os.path.join(folder, name) for name in (*folders, *files))
