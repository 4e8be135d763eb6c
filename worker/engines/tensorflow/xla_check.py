"""Finds out whether XLA works with this machine's GPU, with one trial for all processes on it.

If XLA does not fit the driver or CUDA's libraries, it may end the whole process instead of raising
an error. So a separate process tries it, which needs a context of its own on the GPU. The result
holds only while the process that has asked is alive, so it cannot outlast a change of the driver.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from fluffle.worker.engines.gpu_records import GpuRecords

_TAKES_S = 300.0
_TRIAL = (sys.executable, "-P", str(Path(__file__).with_name("xla_trial.py")))
#: These variables decide which compiler and libraries XLA finds.
_VARIABLES = ("XLA_FLAGS", "TF_XLA_FLAGS", "LD_LIBRARY_PATH", "PATH")
#: A record counts as long as its object exists.
_published: list[GpuRecords] = []


@cache
def xla_failure(version: str, trial: tuple[str, ...] = _TRIAL) -> str:
    """Returns how XLA failed on the GPU, or "" if it works.

    version: that of TensorFlow. trial: the command that tries XLA.
    """
    set_up = [version, *trial, *(os.environ.get(name) for name in _VARIABLES)]
    records = GpuRecords("xla", wait_s=2 * _TAKES_S)
    with records.locked() as others:
        for other in others:
            if other["set_up"] == set_up:
                return str(other["failure"])
        failure = _failure_of(trial)
        records.write({"set_up": set_up, "failure": failure})
    _published.append(records)
    return failure


def _failure_of(trial: Sequence[str]) -> str:
    # The trial ends when this pipe closes. If this process is killed, the next trial begins.
    reading, writing = os.pipe()
    try:
        done = subprocess.run(
            trial,
            env=os.environ | {"TF_FORCE_GPU_ALLOW_GROWTH": "true"},
            stdin=reading,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TAKES_S,
        )
    except subprocess.TimeoutExpired:
        return f"no result after {_TAKES_S:.0f} s"
    finally:
        os.close(reading)
        os.close(writing)
    if done.returncode == 0:
        return ""
    lines = done.stderr.splitlines()
    fatal = [line.partition("] ")[2] for line in lines if line.startswith("F0")]
    causes = fatal or lines or [f"exit code {done.returncode}"]
    return causes[-1].strip()
