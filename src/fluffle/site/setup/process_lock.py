"""Marks a site's folder while its process runs, and stops this process."""

import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
from filelock import FileLock, Timeout

from fluffle.base.errors import UserError
from fluffle.base.output_files import explain_os_errors
from fluffle.site.setup.file_writing import write_file
from fluffle.site.setup.folder import SiteFolder

_LOCK = ".lock"
_PID = "pid"
#: In seconds: how long a site may take to write its pid, and how long its end is awaited.
_FIND_S = 10.0
_LEAVE_S = 60.0


@contextmanager
def hold_site_lock(site: SiteFolder) -> Iterator[None]:
    """Inside this context, this process is the one that runs the site."""
    folder = site.folder
    try:
        lock = FileLock(folder / _LOCK).acquire(timeout=0)
    except Timeout:
        raise UserError(
            f"{site.name} has already joined. To stop the site, run fluffle site leave {folder}"
        ) from None
    except OSError as error:
        raise UserError(f"Cannot write {folder / _LOCK}: {error.strerror}") from None
    with lock:
        try:
            write_file(folder / _PID, str(os.getpid()))
            yield
        finally:
            (folder / _PID).unlink(missing_ok=True)


def stop(site: SiteFolder) -> bool:
    """Stop the site, and wait for its end. Returns False if it did not run."""
    deadline = time.monotonic() + _FIND_S
    with explain_os_errors(f"stop {site.name}"):
        while True:
            if _ends_within(site.folder, 0.5):
                return False
            if _signal(site.folder):
                break
            if time.monotonic() > deadline:
                raise UserError(
                    f"{site.name} runs on another machine, in another container or as another "
                    "user, so nothing was stopped. Run this command there, or stop the site's "
                    "service or job."
                )
        if _ends_within(site.folder, _LEAVE_S):
            return True
    raise UserError(
        f"{site.name} did not stop within {_LEAVE_S:.0f} s. It stops after its training and its "
        "upload. To wait longer, repeat this command."
    )


def _ends_within(folder: Path, seconds: float) -> bool:
    with suppress(Timeout), FileLock(folder / _LOCK, timeout=seconds):
        return True
    return False


def _signal(folder: Path) -> bool:
    """Send SIGTERM to the site's process. Returns False if it is not found."""
    with suppress(FileNotFoundError, ValueError, ProcessLookupError):  # the site starts or ends
        pid = int((folder / _PID).read_text())
        # On another machine or in another container, the same number is another process.
        if _has_open(pid, folder / _LOCK):
            os.kill(pid, signal.SIGTERM)
            return True
    return False


def _has_open(pid: int, file: Path) -> bool:
    try:
        if sys.platform == "linux":  # psutil misses a file that has another path in a container
            opened = list(Path(f"/proc/{pid}/fd").iterdir())
        else:
            opened = [Path(one.path) for one in psutil.Process(pid).open_files()]
    except OSError, psutil.Error:
        return False
    for one in opened:
        with suppress(OSError):  # closed meanwhile
            # The name comes first, because a look at a file on a lost drive may never return.
            target = one.readlink() if one.is_symlink() else one
            if target.name == file.name and one.samefile(file):
                return True
    return False
