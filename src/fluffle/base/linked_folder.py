"""Replaces all files of a folder in one step. The folder is a link into a hidden one beside it::

    current -> .current/latest -> .current/7

A container that mounts a link gets its target of that moment for ever. So it mounts the hidden
folder, which has nothing but the versions, and reads ``latest``.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fluffle.base.durable_files import make_folders, sync_file, sync_folder

#: So many replaced folders stay, for a program that has resolved the link and still reads.
_KEPT = 2


@contextmanager
def replacing_folder(link: Path) -> Iterator[Path]:
    """Yields an empty folder. If the caller succeeds, ``link`` leads to it. Raises: OSError."""
    store = link.with_name(f".{link.name}")
    latest = store / "latest"
    before = (latest if latest.is_symlink() else link).resolve().name
    number = int(before) + 1 if before.isdecimal() else 1
    folder = store / str(number)
    shutil.rmtree(folder, ignore_errors=True)  # a crash may have left it
    make_folders(folder)
    try:
        yield folder
        for path in (*folder.rglob("*"), folder):
            (sync_folder if path.is_dir() else sync_file)(path)
        _point(latest, folder, store)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    _point(link, latest, store)
    sync_folder(store)
    sync_folder(link.parent)
    kept = {latest, *(store / str(number - age) for age in range(_KEPT + 1))}
    for old in {*store.iterdir()} - kept:
        shutil.rmtree(old, ignore_errors=True)


def _point(link: Path, target: Path, store: Path) -> None:
    new = store / "link"
    new.unlink(missing_ok=True)
    new.symlink_to(target.relative_to(link.parent))  # the parent may be mounted elsewhere
    new.replace(link)
