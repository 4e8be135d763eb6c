"""Measures the memory, the open files and the CPU time of processes once a second."""

import threading
import time
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Self

import numpy as np
import psutil

MB = 10**6
EVERY_S = 1.0


@dataclass
class Series:
    """The measurements of one process. All lists have the same length."""

    process: psutil.Process
    at_s: list[float] = field(default_factory=list)
    rss_mb: list[float] = field(default_factory=list)
    fds: list[int] = field(default_factory=list)
    threads: list[int] = field(default_factory=list)
    cpu_s: list[float] = field(default_factory=list)

    @property
    def peak_mb(self) -> float:
        """The largest measured memory."""
        return max(self.rss_mb)

    def between(self, began_s: float, ended_s: float) -> tuple[list[float], list[float]]:
        """Returns the times and the memory in this period."""
        pairs = zip(self.at_s, self.rss_mb, strict=True)
        kept = [(at, rss) for at, rss in pairs if began_s <= at <= ended_s]
        return [at for at, _ in kept], [rss for _, rss in kept]

    def sample(self, at_s: float) -> None:
        """Measure once. Raises: psutil.Error if the process has ended."""
        with self.process.oneshot():
            rss, cpu = self.process.memory_info().rss / MB, self.process.cpu_times()
            fds, threads = self.process.num_fds(), self.process.num_threads()
        self.at_s.append(at_s)
        self.rss_mb.append(rss)
        self.fds.append(fds)
        self.threads.append(threads)
        self.cpu_s.append(cpu.user + cpu.system)


@dataclass(frozen=True)
class Trend:
    """How the memory of a process changed, in MB: the medians of two quarters of the time, and
    the slope of a line.

    The first quarter of the time is left out, because libraries are loaded and functions are
    compiled in it.
    """

    second: float
    last: float
    peak: float
    per_minute: float

    @property
    def grew(self) -> float:
        """The growth from the second quarter to the last one, as a share."""
        return self.last / self.second - 1


def trend_of(at_s: list[float], rss_mb: list[float]) -> Trend:
    """Returns the trend of at least eight measurements. The times are in seconds since any fixed
    moment.
    """
    at, rss = np.array(at_s), np.array(rss_mb)
    edges = np.linspace(at[0], at[-1], 5)
    quarters = [rss[(at >= start) & (at <= end)] for start, end in pairwise(edges)]
    later = at >= edges[1]
    slope = np.polyfit(at[later], rss[later], 1)[0] * 60
    second, last = float(np.median(quarters[1])), float(np.median(quarters[3]))
    return Trend(second, last, float(rss.max()), float(slope))


class Watch:
    """Measures processes in a thread, until it is closed or all of them have ended."""

    def __init__(self) -> None:
        self.series: dict[str, Series] = {}
        self._began = time.monotonic()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    @property
    def now_s(self) -> float:
        """The seconds since the start of the measurement."""
        return time.monotonic() - self._began

    def add(self, name: str, pid: int) -> None:
        """Also measure this process from now on."""
        self.series = {**self.series, name: Series(psutil.Process(pid))}

    def cpu_s(self) -> dict[str, float]:
        """Returns the CPU time of each process so far."""
        return {name: s.cpu_s[-1] for name, s in self.series.items() if s.cpu_s}

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        ended: set[str] = set()
        while not self._closed.wait(EVERY_S):
            for name, series in self.series.items():
                if name in ended:
                    continue
                try:
                    series.sample(self.now_s)
                except psutil.Error:
                    ended.add(name)
