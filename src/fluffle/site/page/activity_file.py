"""A running site writes into a file whether it is connected and what it does, for its page.

A file also works if the site runs in a container, and the page outside it. A lock on a second file
shows at once that a site was killed. Where the page cannot see the lock, silence decides.
"""

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from fluffle.base import life_lock
from fluffle.base.durable_files import replace_file
from fluffle.base.threads import background_thread

_FILE = ".activity.json"
_LOCK = ".activity.lock"
#: In seconds: how often the site writes, and after which silence its last words no longer count.
_EVERY_S = 1.0
_SILENT_S = 20.0


class Activity(NamedTuple):
    """The present state of a site in one federation."""

    is_connected: bool
    text: str


@contextmanager
def publish_activity(records: Path | None, activity: Callable[[], Activity]) -> Iterator[None]:
    """Inside this context, a thread keeps the file in this folder up to date."""
    if records is None:
        yield
        return

    def write(done: threading.Event) -> None:
        while not done.is_set():
            with suppress(OSError):  # the site works without its page
                replace_file(records / _FILE, json.dumps(activity()), durable=False)
            done.wait(_EVERY_S)
        with suppress(OSError):
            (records / _FILE).unlink()

    with _holding(records / _LOCK), background_thread(write, "activity"):
        yield


@contextmanager
def _holding(path: Path) -> Iterator[None]:
    """Inside this context, the file is locked and names this machine, or else is missing."""
    new = path.with_name(f"{path.name}.new")
    with ExitStack() as stack:
        with suppress(OSError):
            path.unlink(missing_ok=True)
            path.with_name(_FILE).unlink(missing_ok=True)  # the last words of a killed process
            file = stack.enter_context(new.open("wb", buffering=0))
            life_lock.hold(file)
            file.write(socket.gethostname().encode())
            new.replace(path)
        yield


def _is_there(records: Path) -> bool | None:
    with suppress(OSError, ValueError), (records / _LOCK).open("rb") as file:
        return life_lock.is_there(life_lock.is_held(file), file.read().decode())
    return None


def activity_in(records: Path) -> Activity:
    """Returns what the site has written last, as long as it describes the present."""
    file = records / _FILE
    is_there = _is_there(records)
    with suppress(OSError, ValueError, TypeError):
        if is_there is not False and abs(time.time() - file.stat().st_mtime) < _SILENT_S:
            return Activity(*json.loads(file.read_bytes()))
        if is_there:
            return Activity(False, "does not answer, although its process is there")
    return Activity(False, "does not run. Its operator starts it with fluffle site join")
