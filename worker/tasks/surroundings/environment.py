"""Reads the environment variables that the user's code names, except those of the machine."""

import os
import re
from collections.abc import Iterable, Iterator

from fluffle.plugins.captured_globals import Captured

#: They differ between machines, shells and jobs, or are credentials, which expire.
_OF_MACHINE = re.compile(
    r"(CUDA|NVIDIA|HIP|ROCR|NCCL|OMP|MKL|KMP|SLURM|PBS|LSB|SGE|OMPI|PMI|SSH|XDG|LC|LD|CONDA|"
    r"KUBERNETES|FLUFFLE|PYTEST|WANDB|AWS)_\w+|"
    r"HOME|USER(NAME|PROFILE)?|LOGNAME|HOST(NAME)?|COMPUTERNAME|(PYTHON)?PATH|(OLD)?PWD|SHELL|TERM|"
    r"LANG|TZ|DISPLAY|COLUMNS|LINES|TMP(DIR)?|TEMPDIR|SCRATCH|VIRTUAL_ENV|JOB_ID|(LOCAL_)?RANK|"
    r"MASTER_(ADDR|PORT)|(HF|TORCH|KERAS)_HOME|HF_TOKEN|"
    r"\w*(NUM_THREADS|_PROXY|_proxy|PASSWORD|SECRET|API_KEY|(API|ACCESS|AUTH)_TOKEN)"
)


def environment_variables(names: Iterable[str]) -> Iterator[Captured]:
    """A variable that is not set has the value None."""
    for name in sorted(names):
        if not _OF_MACHINE.fullmatch(name):
            value = os.environ.get(name)
            yield Captured(f"the environment variable {name}", value, root=hash(value))
