"""Memory: how much this machine or container has, and how much this process has used."""

from __future__ import annotations

import resource
import sys
from pathlib import Path

import psutil


def memory() -> tuple[int, int]:
    """Returns the total and the free memory in bytes. If this process runs in a container with less
    memory than the machine, the container's memory counts.
    """
    machine = psutil.virtual_memory()
    group = Path("/sys/fs/cgroup")
    try:
        limit = int((group / "memory.max").read_text())
        used = int((group / "memory.current").read_text())
    except (OSError, ValueError):  # no container, no limit, or another system
        return machine.total, machine.available
    return min(machine.total, limit), min(machine.available, limit - used)


def peak_memory() -> int:
    """Returns the largest amount of memory that this process has used so far, in bytes."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024  # macOS counts bytes, Linux KiB
