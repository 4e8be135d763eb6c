"""Runs a process for each further federation of a site.

A process has one task at a time, so two runs at once need two processes. The site's own process
serves the first federation.

``--metrics-port`` shows only the first federation.
"""

import logging
import os
import subprocess
import sys
import threading
import time

from fluffle.base.signals import Process, tell_to_stop
from fluffle.site.setup.folder import SiteFolder

_log = logging.getLogger(__name__)

#: How often the site looks for new federations, and how long it waits before it starts a failed
#: process again, in seconds.
_LOOK_UP_S = 0.5
_AGAIN_S = 60.0


def name_in_log(federation: str) -> None:
    """Begin this process's log lines with its federation, since all processes share one output."""

    def named(record: logging.LogRecord) -> bool:
        record.msg = f"[{federation}] {record.getMessage()}"
        record.args = ()
        return True

    for handler in logging.getLogger("fluffle").handlers:
        handler.addFilter(named)


class FurtherFederations:
    """Starts the processes, also for federations that are added later."""

    def __init__(self, site: SiteFolder, stay: bool) -> None:
        self._site = site
        self._stay = stay
        self._processes: dict[str, Process] = {}
        #: When the process of each federation may be started again.
        self._again_at: dict[str, float] = {}
        self._is_stopped = False
        self._ends = threading.Event()
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self._start_missing()
        self._watcher.start()

    def stop(self) -> None:
        """Tell all processes to stop. A signal handler may call this method."""
        self._is_stopped = True
        tell_to_stop([*self._processes.values()])

    def wait(self) -> list[str]:
        """Start no more processes, and wait for all. Returns the federations that have failed."""
        self._ends.set()
        self._watcher.join()
        if self._is_stopped:
            self.stop()  # one may have started meanwhile
        return [name for name, process in self._processes.items() if process.wait() > 0]

    def _watch(self) -> None:
        while not (self._ends.wait(_LOOK_UP_S) or self._is_stopped):
            self._start_missing()

    def _start_missing(self) -> None:
        for name in self._site.federations[1:]:
            process = self._processes.get(name)
            if process is None or (self._stay and process.poll() and self._is_due(name)):
                self._start(name)

    def _is_due(self, name: str) -> bool:
        if name not in self._again_at:
            _log.warning(f"the process for the federation {name} has failed, and starts again soon")
        return time.monotonic() >= self._again_at.setdefault(name, time.monotonic() + _AGAIN_S)

    def _start(self, name: str) -> None:
        _log.info(f"this site also takes part in the federation {name}")
        self._again_at.pop(name, None)
        words = ["site", "join", str(self._site.folder.absolute()), "--only", name]
        words += ["--parent", str(os.getpid()), *(["--stay"] if self._stay else [])]
        self._processes[name] = subprocess.Popen(
            [sys.executable, "-P", "-m", "fluffle", *words],
            stdin=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for this process, which stops the others
        )
