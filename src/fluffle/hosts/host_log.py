"""What the user learns about one host: its status, its own log, and lines in the centre's log."""

import logging
import time
from contextlib import suppress
from pathlib import Path

from fluffle.base.errors import printable

_log = logging.getLogger(__name__)


class HostLog:
    """The host's thread writes, and other threads read ``status``."""

    def __init__(self, host: str, file: Path) -> None:
        self.file = file
        #: What the host does now, for a display.
        self.status = "connecting"
        #: A host that fails again and again must not fill the centre's log with its steps.
        self.is_quiet = False
        self._host = host
        self._step = ""
        self._said: set[str] = set()

    def begin(self, step: str, is_logged: bool = False) -> None:
        """is_logged: whether the centre's log gets the step, too."""
        self.status = self._step = step
        self.note(step)
        if is_logged and not self.is_quiet:
            details = f" (see {self.file})" if step.startswith("installing") else ""
            _log.info(f"host {self._host}: {step}{details}")

    def progress(self, text: str) -> None:
        """Show how far the present step is."""
        self.status = f"{self._step}: {printable(text, 60)}"

    def say_once(self, text: str, level: int = logging.WARNING) -> None:
        """Write a line to both logs. The centre's log gets it only the first time."""
        self.note(text)
        if text not in self._said:
            self._said.add(text)
            _log.log(level, f"host {self._host}: {printable(text, 600)}")

    def note(self, line: str) -> None:
        """Append a line to the host's log."""
        with suppress(OSError), self.file.open("a", encoding="utf-8") as file:  # a full disk
            indent = " " * (len(line) - len(line.lstrip(" ")))
            file.write(f"{time.strftime('%H:%M:%S')} {indent}{printable(line, 2000)}\n")
