"""Gives a file that never changes a second name, which needs no further disk space."""

import shutil
from pathlib import Path


def link(source: Path, target: Path) -> bool:
    """Make ``target`` a hard link. Returns False if this fails: some file systems have no hard
    links, and no link leads to another file system.
    """
    try:
        target.hardlink_to(source)
    except OSError:
        return False
    return True


def link_or_copy(source: Path, target: Path) -> None:
    """Make a new file with the bytes of ``source``. Raises: OSError."""
    if not link(source, target):
        shutil.copyfile(source, target)
