"""Keeps the other users of a machine out of folders with updates, states or keys."""

import stat
from collections.abc import Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

#: The mode of a folder that only its owner can read.
PRIVATE = 0o700
#: Systems and tools leave these in any folder, so they do not make it the user's.
_OF_TOOLS = (".DS_Store", "._*", ".nfs*", ".gitkeep", ".gitignore", ".ipynb_checkpoints")


def keep_private(folder: Path, is_own: Callable[[Path], bool]) -> None:
    """Let only its owner read a folder. If it also holds other things of the user, it keeps its
    mode, and Fluffle's own files and folders in it become private instead. The same happens if it
    belongs to another user, as the root of a pod's volume does.

    Raises: OSError if the folder cannot be listed.
    """
    entries = [path for path in folder.iterdir() if not is_named(path, _OF_TOOLS)]
    own = [*filter(is_own, entries)]
    if len(own) < len(entries) or not _close(folder):
        for path in own:
            if not path.is_symlink():
                _close(path)


def is_named(path: Path, patterns: tuple[str, ...]) -> bool:
    """Returns whether the path's name fits one of these patterns of a shell."""
    return any(fnmatchcase(path.name, pattern) for pattern in patterns)


def _close(path: Path) -> bool:
    """Returns False if the path is another user's, or its file system has no modes."""
    with suppress(OSError):
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode & 0o077:
            path.chmod(mode & ~0o077)
        return True
    return False
