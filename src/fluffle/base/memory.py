"""Memory: how much this machine or container has, and how much this process has used."""

import ctypes
import gc
import re
import resource
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from fluffle.base.control_groups import control_groups
from fluffle.base.sizes import human_bytes

_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)


class _Names(NamedTuple):
    """Where one version of control groups has its numbers."""

    limit_file: str
    use_file: str
    #: The lines of ``memory.stat`` that count the page cache.
    cache: tuple[str, ...]


_V1 = _Names(
    "memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")
)
_V2 = _Names("memory.max", "memory.current", ("active_file", "inactive_file"))


class MemoryLimit(NamedTuple):
    """The memory of the machine, or of a container, a service or a cluster's job on it."""

    #: The same for all processes that share this memory.
    name: str
    total: int
    #: None for a group around this container, whose use the container cannot see.
    free: int | None


def memory(root: Path = Path("/")) -> tuple[int, int]:
    """Returns the total and the free memory in bytes. The smallest limit counts.

    root: the folder that has ``proc`` and ``sys``.
    """
    limits = memory_limits(root)
    free = min(limit.total if limit.free is None else limit.free for limit in limits)
    return min(limit.total for limit in limits), free


def memory_limits(root: Path = Path("/")) -> list[MemoryLimit]:
    """Returns all limits of this process, first that of the machine. root: as for ``memory``."""
    machine = psutil.virtual_memory()
    limits = [MemoryLimit("machine", machine.total, machine.available)]
    outer = machine.total
    for folder, version in control_groups("memory", root):
        names = _V1 if version == 1 else _V2
        try:
            limit = int((folder / names.limit_file).read_text())
            used = int((folder / names.use_file).read_text())
        except OSError, ValueError:  # no limit, or a group that a container cannot see
            continue
        counters = _counters(folder / "memory.stat")
        outer = min(outer, counters.get("hierarchical_memory_limit", outer))
        # Linux counts the page cache as used, but frees it on demand.
        held = max(0, used - sum(counters.get(name, 0) for name in names.cache))
        if limit < machine.total:
            limits.append(MemoryLimit(f"group {folder.stat().st_ino}", limit, max(0, limit - held)))
    if outer < min(limit.total for limit in limits):
        limits.append(MemoryLimit(f"outer {outer}", outer, None))
    return limits


def memory_kills() -> int:
    """Returns a number that rises when Linux ends a process of this container to free memory."""
    return sum(
        _counters(folder / name).get("oom_kill", 0)
        for folder, _ in control_groups("memory", Path("/"))
        for name in ("memory.oom_control", "memory.events")
    )


def _counters(file: Path) -> dict[str, int]:
    try:
        return {name: int(count) for name, count in map(str.split, file.read_text().splitlines())}
    except OSError, ValueError:  # some sandboxes have only the limit and the use
        return {}


def lack_of_memory(model_bytes: int, copies: int, variable: str) -> str | None:
    """Returns a warning if this process has no memory for further copies of a model; else None.

    variable: as for ``more_memory``.
    """
    _, free = memory()
    needed = copies * model_bytes
    if needed <= free:
        return None
    return (
        f"a model of {human_bytes(model_bytes)} needs at least {human_bytes(needed)} more memory, "
        f"but only {human_bytes(free)} are free, so the system may end this process. "
        f"{more_memory(variable)}"
    )


def more_memory(variable: str) -> str:
    """Returns how a user gives this process more memory. variable: its limit in Compose."""
    return (
        f"If you have set a limit, such as {variable} for Compose, raise or remove it. Otherwise, "
        "close other programs, or give the machine more memory (in Docker Desktop: Settings, "
        "Resources)."
    )


class MemoryMeter:
    """Measures this process and its children. Libraries do not count, because processes share
    them.
    """

    def __init__(self) -> None:
        self._earlier_peak = peak_memory()
        #: The most bytes since this object was made.
        self.peak = 0

    def read(self) -> int:
        """Returns the bytes that are in use now, and updates ``peak``."""
        this = psutil.Process()
        used = 0
        for process in (this, *this.children(recursive=True)):
            with suppress(psutil.Error):
                used += _own_memory(process)
        # The system also knows a peak between two readings, but only the highest of all.
        is_new = peak_memory() > self._earlier_peak
        self._earlier_peak = peak_memory()
        freed = max(0, peak_memory() - this.memory_info().rss) if is_new else 0
        self.peak = max(self.peak, used + freed)
        return used


def _own_memory(process: psutil.Process) -> int:
    """Processes that share a page, as after a fork, each count their part of it."""
    with suppress(OSError):  # the file is only on Linux, and has these lines since 5.3
        rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
        if sizes := re.findall(r"^Pss_(?:Anon|Shmem): +(\d+) kB", rollup, re.MULTILINE):
            return 1024 * sum(map(int, sizes))
    info = process.memory_info()
    return int(info.rss - getattr(info, "shared", 0))


def peak_memory() -> int:
    """Returns the largest amount of memory that this process has used so far, in bytes."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024  # macOS counts bytes, Linux KiB


def release_memory() -> None:
    """Delete unreachable objects now, and return free memory to the system.

    The compiler of JAX works in many threads, and glibc keeps the freed memory of each thread.
    """
    gc.collect()
    trim_memory()


def trim_memory() -> None:
    """Return freed memory to the system, if the C library is glibc."""
    if _malloc_trim is not None:
        _malloc_trim(0)
