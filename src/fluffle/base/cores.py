"""How many processor cores this process may use."""

import math
import os
from pathlib import Path

from fluffle.base.control_groups import control_groups

#: For each version of control groups, the files with a group's quota and period, in this order.
_QUOTA_FILES = {1: ("cpu.cfs_quota_us", "cpu.cfs_period_us"), 2: ("cpu.max",)}


def cores(root: Path = Path("/")) -> int:
    """Returns the number of cores. Slurm, ``taskset`` and containers may give a process only some
    of the machine's cores, or only the time of some. A part of a core counts as one.

    root: the folder that has ``proc`` and ``sys``.
    """
    count = len(core_numbers())
    for folder, version in control_groups("cpu", root):
        try:
            text = " ".join((folder / name).read_text() for name in _QUOTA_FILES[version])
            quota, period = map(int, text.split())
        except OSError, ValueError:  # "max", or a group that a container cannot see
            continue
        if quota > 0 and period > 0:
            count = min(count, math.ceil(quota / period))
    return count


def core_numbers() -> list[int]:
    """Returns the cores on which this process may run."""
    has_affinity = hasattr(os, "sched_getaffinity")  # macOS does not bind processes to cores
    return sorted(os.sched_getaffinity(0) if has_affinity else range(os.cpu_count() or 1))
