"""The clock and the further threads of a slot. A model of a federation can replace them."""

import threading
import time
from collections.abc import Callable


class Threads:
    """Real time, and real threads."""

    def now(self) -> float:
        """Returns the seconds since an arbitrary moment."""
        return time.monotonic()

    def event(self) -> threading.Event:
        """Returns a new event."""
        return threading.Event()

    def start(self, name: str, work: Callable[[], None]) -> None:
        """Do this work in a new thread, which does not keep the process alive."""
        threading.Thread(target=work, name=name, daemon=True).start()
