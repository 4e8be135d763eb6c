"""The files from which runs were made, and which commands that read these runs must not replace."""

import glob
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from fluffle.aggregator.ledger.experiment_and_environment import data_of, recorded_inputs
from fluffle.aggregator.ledger.folder_contents import RECORDS, holds_runs
from fluffle.aggregator.ledger.provenance import CODE, PROVENANCE, stages_of
from fluffle.aggregator.ledger.reader import LEDGER
from fluffle.base.private_folders import is_named
from fluffle.plugins.registry import default_code_folder

_QUOTED_FILE = re.compile(r"""["']([^"'\n\0]{1,200}\.\w+)["']""")
#: Such code also names its outputs.
_WRITES = re.compile(r"\.(export|save_table)\(")


def inputs_of(folders: Iterable[Path], out: Path, *moved: Path | None) -> Iterator[Path]:
    """Yields the inputs and the records of these runs, and of a run or a sweep that has ``out`` in
    its folder. Some of the paths do not exist.

    moved: where the user says that the code or the data are now.
    """
    beside = Path(os.path.realpath(out)).parent
    for folder in (*folders, *([beside] if holds_runs(beside) else [])):
        yield from (path for path in folder.glob("*") if is_named(path, (*RECORDS, f"{LEDGER}*")))
        yield from recorded_inputs(folder)
        yield from _of_stages(folder, [default_code_folder(), *filter(None, moved)])


def _of_stages(folder: Path, other_roots: list[Path]) -> Iterator[Path]:
    """Yields the code, and the files that readers have read or that the code names. These are
    known even if compiled code has opened them, or another machine.
    """
    data = data_of(folder)
    yield from [data] if data and data.is_file() else []
    for stage in stages_of(folder, {}):
        started = (folder / PROVENANCE).stat().st_mtime
        own_root = data or Path(stage.code_folder)
        roots = [own_root, Path(stage.code_folder), *other_roots]
        read = [name for reading in stage.data.files for name in _paths_in(reading)]
        yield from _files_among(roots, [*stage.code, *read])
        # An output that a command has written there since cannot have been read.
        perhaps = [*_files_among(roots, _named_in(folder / CODE))]
        for place in (os.path.normpath(own_root / name) for name in read):
            pattern = f"{glob.escape(place)}/**" if os.path.isdir(place) else place
            perhaps += filter(Path.is_file, map(Path, glob.iglob(pattern, recursive=True)))
        yield from (file for file in perhaps if file.stat().st_mtime <= started)


def _paths_in(reading: str) -> list[str]:
    """A reading's name is a path, perhaps with a choice after it, as in ``visits.csv (pain)``."""
    ends = [*(found.start() for found in re.finditer(r" \(", reading)), len(reading)]
    return [os.curdir if reading[:end] == "the data" else reading[:end] for end in ends]


def _named_in(code: Path) -> list[str]:
    names = []
    for file in code.rglob("*.py"):
        with suppress(OSError):
            text = file.read_text(encoding="utf-8", errors="replace")
            names += [] if _WRITES.search(text) else _QUOTED_FILE.findall(text)
    return names


def _files_among(roots: list[Path], names: list[str]) -> Iterator[Path]:
    paths = (os.path.normpath(root / name) for root in roots for name in names)
    return map(Path, filter(os.path.isfile, paths))
