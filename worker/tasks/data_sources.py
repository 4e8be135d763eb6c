"""Tells which files a task's examples come from, and whether they are still the same examples."""

import hashlib
from pathlib import Path

from fluffle.worker.data.alignment import encoded_table_of
from fluffle.worker.data.fingerprints import facts_of
from fluffle.worker.data.nested_arrays import count_examples
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.registry import users_code
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of, read_for
from fluffle.worker.tasks.torch.task import TorchTask, loaded_part


def examples_sha256(task: Task, parts: tuple[str, ...] = ("dataset", "test")) -> str:
    """Reads these parts, and returns one hash of them; "" if the task shows no arrays for one of
    them. Raises: UserError if the task fails.
    """
    digest = hashlib.sha256()
    for part in parts:
        is_missing = getattr(type(task), part) is getattr(ArrayTask, part)
        if is_missing or (part == "dataset" and isinstance(task, StreamedTask)):
            return ""
        with users_code(task):
            examples = examples_of(task, part)
            if isinstance(task, TorchTask) and loaded_part(task, part).items is not None:
                return ""
        digest.update(facts_of(*examples).fingerprint.encode())
    return digest.hexdigest()


def count_rows(task: Task) -> tuple[int, int | None]:
    """For a task with a hash: returns its training examples, and the cells of both parts with an
    unknown category. These are None unless a reader has encoded the inputs.
    """
    parts = [examples_of(task, part) for part in ("dataset", "test")]
    tables = [*filter(None, map(encoded_table_of, parts))]
    unknown = sum(one.table.count_unknown(one.encoding) for one in tables)
    return count_examples(parts[0].y), unknown if tables else None


def paths_of_readers(task: Task) -> list[Path]:
    """Returns the files and folders that readers such as ``read_csv`` have read for the task."""
    paths = {path for path, _ in read_for(task).files}
    data = task.data_dir.absolute()
    if paths:  # readers resolve links, but a link may get another target
        near = [data, *data.iterdir()] if data.is_dir() else [data]
        paths |= {one for one in near if one.is_symlink() and one.resolve() in paths}
    return sorted(paths)
