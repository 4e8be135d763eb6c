"""The hash by which an aggregator, its workers and its sites know that they have the same task.

The hash covers the task's file and the local modules that it imports. No code is executed.
"""

from pathlib import Path, PurePosixPath

from fluffle.plugins.code_files import CodeFiles, code_sha256, files_of
from fluffle.plugins.normalised_code import normalise_files
from fluffle.plugins.user_code import HERE, is_custom, locate_class


def is_in_file(name: str) -> bool:
    """Returns whether a task's name refers to a file, which other machines can have, too."""
    return is_custom(name) and not name.startswith(f"{HERE}:")


def file_name(name: str) -> str:
    """Returns the name of the file of a task such as ``my_task.py:MyTask``."""
    return PurePosixPath(name.rpartition(":")[0]).name.removesuffix(".py") + ".py"


def task_files(name: str, file: Path, own_first: bool = False) -> CodeFiles:
    """Returns the files of a task; none if its file is missing.

    name: the task's name in the experiment. file: this machine's copy, which may have another name.
    own_first: as in ``files_of``.
    """
    file = file.resolve()
    files = files_of([f"{file.name}:Task"], file.parent, own_first)
    if file.name in files:
        files[file_name(name)] = files.pop(file.name)
    return files


def task_sha256(name: str, code: Path, own_first: bool = False) -> str:
    """Returns the hash of an experiment's task; "" if its file is not in the folder ``code``."""
    files = task_files(name, locate_class(name, code)[0], own_first)
    return code_sha256(files) if files else ""


def plain_task_sha256(name: str, code: Path) -> str:
    """As ``task_sha256``, but comments and line ends do not change this hash."""
    files = task_files(name, locate_class(name, code)[0])
    return code_sha256(normalise_files(files)) if files else ""
