"""Notices other contents in the files that an ``ArrayTask``'s own code reads.

No examples of these files reach Fluffle, so ``provenance`` cannot compare them. A process sees only
its own trainings, so each file that it has opened stands for all with this ending in its folder and
in the folders beside it.
"""

import json
from itertools import islice
from pathlib import Path

from fluffle.aggregator.ledger.checksum import hash_of
from fluffle.aggregator.ledger.folder_contents import holds_runs
from fluffle.base.durable_files import replace_file
from fluffle.base.input_files import take_task_files
from fluffle.base.sizes import MIB

_RECORD = ".task-files.json"
_MAX_FILES = 10_000
#: A larger file is known by its size and its time, because a hash would delay each start.
_HASHED_BYTES = 16 * MIB


def record_task_files(folder: Path, data: Path) -> None:
    """Store the files that the task has read in this process. data: the task's folder of data.

    Raises: OSError.
    """
    patterns = set()
    for file in take_task_files():
        is_in_subfolder = data.absolute() in file.parent.parents
        place, stars = (file.parents[1], "*/*") if is_in_subfolder else (file.parent, "*")
        patterns.add((place, stars + file.suffix))
    found = (file for place, pattern in sorted(patterns) for file in place.glob(pattern))
    files = (
        file for file in found if file.is_file() and not any(map(holds_runs, file.parents[:3]))
    )
    if marks := {str(file): _mark_of(file) for file in islice(files, _MAX_FILES)}:
        replace_file(folder / _RECORD, json.dumps(marks), durable=False)


def changed_task_file(folder: Path) -> str | None:
    """Returns a recorded file that has changed. A file that is gone may have moved."""
    try:
        marks = json.loads((folder / _RECORD).read_bytes()).items()
        there = ((name, mark) for name, mark in marks if Path(name).is_file())
        return next((name for name, mark in there if _mark_of(Path(name)) != mark), None)
    except OSError, ValueError, AttributeError:
        return None


def _mark_of(file: Path) -> str:
    stat = file.stat()
    return hash_of(file) if stat.st_size <= _HASHED_BYTES else f"{stat.st_size} {stat.st_mtime_ns}"
