"""Stores files and folders so that they are not lost in a power failure.

Syncing a file is not enough: if its folder is not synced, the file's name can still be lost.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO


def sync(descriptor: int) -> None:
    """Make the contents of this file survive a loss of power. Raises: OSError."""
    if sys.platform == "darwin":  # on macOS, fsync leaves the data in the disk's cache
        import fcntl

        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError:  # some file systems lack F_FULLFSYNC; fsync below reports other errors
            pass
    os.fsync(descriptor)


def sync_file(path: Path) -> None:
    """As ``sync``, for a file that is not open."""
    with path.open("rb") as file:
        sync(file.fileno())


def sync_folder(folder: Path) -> None:
    """Make sure that new and renamed files in a folder survive a loss of power."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


def make_folders(folder: Path) -> None:
    """Make a folder and its parents so that they survive a loss of power. Raises: OSError."""
    made = [path for path in (folder, *folder.parents) if not path.exists()]
    folder.mkdir(parents=True, exist_ok=True)
    for path in reversed(made):
        sync_folder(path.parent)


def replace_file(path: Path, text: str | bytes, durable: bool = True) -> None:
    """Replace the text of a file in one step. Readers see either the whole old text or the whole
    new text.

    durable: also guarantee this after a loss of power. Raises: OSError.
    """
    with replacing_file(path, durable) as file:
        file.write(text.encode() if isinstance(text, str) else text)


@contextmanager
def replacing_file(path: Path, durable: bool = True) -> Iterator[BinaryIO]:
    """As ``replace_file``, for a caller that writes the bytes inside this context."""
    new = path.with_name(f".{path.name}.new")
    with new.open("wb") as file:
        yield file
        if durable:
            file.flush()
            sync(file.fileno())
    new.replace(path)
    if durable:
        sync_folder(path.parent)
