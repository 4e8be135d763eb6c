"""Shows whether another living process leads the run in a folder.

The lock is shared, because a standby must be able to replace a leader that is frozen. It is a lock
of POSIX, which ends with its process, and which a forked child does not inherit.
"""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def leading(folder: Path) -> Iterator[bool]:
    """Inside this context, this process counts as a leader. Yields whether it is the only one."""
    with (folder / ".leader.lock").open("a+b") as file:
        is_alone = True
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:
            is_alone = False
        fcntl.lockf(file, fcntl.LOCK_SH)
        yield is_alone
