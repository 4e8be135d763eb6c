"""The peak memory of a run: this process and its Python children."""

import threading

import psutil

from fluffle.base.memory import peak_memory
from fluffle.base.sizes import MB

_EVERY_S = 1.0


class MemoryWatch:
    """Measures the memory that this process and its child processes of Fluffle need together.

    A RabbitMQ node that Fluffle started is not included.
    """

    def __init__(self) -> None:
        self._peak = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="memory", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop measuring."""
        self._stop.set()
        self._thread.join()

    @property
    def peak_mb(self) -> float:
        """The largest amount of memory so far, in MB. The value is exact for one process. For
        several processes, the value is the largest of the measurements that were made every second.
        """
        own = peak_memory()
        return round(max(self._peak, own) / MB, 1)

    def _watch(self) -> None:
        me = psutil.Process()
        while not self._stop.wait(_EVERY_S):
            processes = (me, *me.children(recursive=True))  # a worker's slots may have processes
            self._peak = max(self._peak, sum(map(_rss, processes)))


def _rss(process: psutil.Process) -> int:
    try:
        if process.pid != psutil.Process().pid and "fluffle" not in process.cmdline():
            return 0
        return int(process.memory_info().rss)
    except psutil.Error:
        return 0
