"""How many processor cores this process may use."""

from __future__ import annotations

import os


def cores() -> int:
    """Returns the number of cores. Slurm, ``taskset`` and containers may give a process only some
    of the machine's cores.
    """
    has_affinity = hasattr(os, "sched_getaffinity")  # macOS does not bind processes to cores
    return len(os.sched_getaffinity(0)) if has_affinity else os.cpu_count() or 1
