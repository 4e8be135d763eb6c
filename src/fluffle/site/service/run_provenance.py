"""Describes, for a site's audit log, with which code, policy and data the site serves a run."""

import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from fluffle.base.sizes import MIB
from fluffle.plugins.code_files import code_sha256, hashes_of
from fluffle.plugins.task_hash import task_files
from fluffle.plugins.user_code import locate_class
from fluffle.schemas import Plan
from fluffle.schemas.study.proposals import site_settings
from fluffle.schemas.tables.columns import scales_of
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.task_choice import ChosenTask
from fluffle.site.training_process.protocol import DataSummary
from fluffle.worker.tasks.registry import local_task

#: The fingerprint of data covers at most this many files, and the contents of this many bytes. Of
#: further files, it covers the sizes and the times of their last changes.
MAX_FILES = 100_000
MAX_READ_BYTES = 1024 * MIB


def run_record(
    plan: Plan, choice: ChosenTask, read: DataSummary, policy: SitePolicy
) -> dict[str, object]:
    """Returns the fields of the log's line ``run``. It has no examples."""
    source = choice.source
    mapping = source.mapping
    file, kind = locate_class(source.task or local_task(plan.task.name) or plan.task.name, Path())
    data = source.data or file.parent
    name = plan.task.name if choice.run.sha256 else f"{file.name}:Task"
    files = task_files(name, file, own_first=choice.approval is not None)
    return {
        "run_id": choice.run.run_id,
        **({"study": choice.approval.study} if choice.approval else {}),
        "task": f"{file.name}:{kind}",
        "task_sha256": code_sha256(files),
        "code": hashes_of(files),
        "settings": site_settings(plan),
        **({"scales": scales_of(plan.task.columns)} if plan.task.columns else {}),
        **({"mapping": mapping.model_dump(exclude_defaults=True)} if mapping else {}),
        **policy.record(),
        "data": str(data),
        "data_sha256": fingerprint(data),
        "examples": read.model_dump()["parts"],
        "sandbox": policy.code.sandbox,
    }


def fingerprint(place: Path) -> str:
    """Returns a hash of the data at this place. For one file, it is what ``sha256sum`` prints."""
    budget = MAX_READ_BYTES
    marks = {}
    for file in islice(_files_in(place), MAX_FILES):
        with suppress(OSError):  # the task may not need this file
            status = file.stat()
            mark = f"{status.st_size} {status.st_mtime_ns}"
            if status.st_size <= budget:
                budget -= status.st_size
                with file.open("rb") as content:
                    mark = hashlib.file_digest(content, "sha256").hexdigest()
                if file == place:
                    return mark
            marks[str(file.relative_to(place))] = mark
    return hashlib.sha256(json.dumps(marks).encode()).hexdigest()


def _files_in(place: Path) -> Iterator[Path]:
    """Yields ordinary files in a fixed order. Reading a pipe could wait for ever."""
    if place.is_file():
        yield place
    for folder, folders, names in os.walk(place):
        folders[:] = sorted(set(folders) - {"__pycache__"})
        yield from filter(os.path.isfile, (Path(folder, name) for name in sorted(names)))
