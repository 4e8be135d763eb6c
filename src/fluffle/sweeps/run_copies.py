"""Where the worker of a cluster or a host keeps its copy of a run's folder."""

import fcntl
import os
import re
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

_PREFIX = "fluffle-run-copy-"
_ASKS_FOR_SPACE = re.compile(r"free some (disk )?space", re.IGNORECASE)


@contextmanager
def temporary_folder() -> Iterator[str]:
    """Yields a new folder. It first removes those that killed workers have left on this machine."""
    for other in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        # A folder is empty until its worker has locked it.
        with suppress(OSError):
            if other.lstat().st_uid == os.getuid() and any(other.iterdir()):
                with _locked(other, fcntl.LOCK_NB):
                    shutil.rmtree(other)
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix=_PREFIX))
        with suppress(OSError):  # NFS locks no folder, so nobody removes this one either
            stack.enter_context(_locked(Path(folder)))
        yield folder


@contextmanager
def _locked(folder: Path, flags: int = 0) -> Iterator[None]:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | flags)
        yield
    finally:
        os.close(descriptor)


def text_for_sweep(text: str, copy: Path, folder: Path) -> str:
    """Returns a run's message with its folder in place of the copy, unless the disk is full."""
    if not _ASKS_FOR_SPACE.search(text):
        return text.replace(str(copy), str(folder))
    return (
        f"on the machine {socket.gethostname()}: {text.rstrip('.')}. To use another disk there, "
        "set its variable TMPDIR."
    )
