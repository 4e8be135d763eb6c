"""A running site writes into a file whether it is connected and what it does, for its page.

A file also works if the site runs in a container, and the page outside it.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from fluffle.base.durable_files import replace_file
from fluffle.base.threads import background_thread

_FILE = ".activity.json"
#: In seconds: how often the site writes, and after which silence it counts as stopped.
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

    with background_thread(write, "activity"):
        yield


def activity_in(records: Path) -> Activity:
    """Returns what the site has written last."""
    file = records / _FILE
    with suppress(OSError, ValueError, TypeError):
        if abs(time.time() - file.stat().st_mtime) < _SILENT_S:
            return Activity(*json.loads(file.read_bytes()))
    return Activity(False, "does not run. Its operator starts it with fluffle site join")
