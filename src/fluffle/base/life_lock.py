"""A lock that shows others whether a process is still there. It ends with the process, however
that dies.
"""

import fcntl
import os
import socket
from typing import BinaryIO
from weakref import WeakSet

_open: WeakSet[BinaryIO] = WeakSet()


def _close_in_child() -> None:
    """A forked child would keep the lock after its parent's death."""
    for file in _open:
        file.close()


os.register_at_fork(after_in_child=_close_in_child)


def hold(file: BinaryIO) -> None:
    """Lock a new file, which no reader knows yet, until it is closed. Raises: OSError."""
    _open.add(file)
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def is_held(file: BinaryIO) -> bool | None:
    """Returns whether this machine sees a lock on the file; None if it cannot ask."""
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return None
    return False


def is_there(is_locked: bool | None, host: str) -> bool | None:
    """Returns whether the holder on this host lives; None if this machine cannot tell."""
    # Not all file systems show the locks of other machines.
    return is_locked if is_locked or host == socket.gethostname() else None
