"""Calls a function in a new process, which sets up Keras for an experiment.

Keras can use only one engine in a process, and an aggregator must not import Keras at all.
"""

import importlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fluffle.base.memory import memory, release_memory
from fluffle.base.sizes import GB, human_bytes
from fluffle.plugins.registry import FOLDER
from fluffle.schemas import Experiment, Tensors, UserError
from fluffle.schemas.codec import pack, unpack

#: What such a function returns: plain values by name, and arrays.
Answer = tuple[dict[str, Any], Tensors]
#: With less free memory, a framework may not fit. Kubernetes would then end the aggregator, too.
LEAST_BYTES = GB


def check_free_memory() -> None:
    """Raises: UserError if a further process with a framework may not fit."""
    release_memory()
    _, free = memory()
    if free < LEAST_BYTES:
        raise UserError(f"only {human_bytes(free)} of memory are free")


def call_in_subprocess(
    function: Callable[..., Answer],
    experiment: Experiment,
    code: Path,
    *words: str,
    timeout_s: float | None = None,
) -> Answer:
    """Returns ``function(experiment, *words)``. code: the folder of the experiment's files.

    Raises: the function's UserError; ChildProcessError if the process ends without an answer;
    TimeoutExpired.
    """
    settings = {FOLDER: str(code.resolve())}
    call = [function.__module__, function.__name__, *words]
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder) / "answer"
        done = subprocess.run(
            [sys.executable, "-P", "-m", __name__, result, *call],
            input=experiment.model_dump_json(),
            env=os.environ | settings,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_s,
        )
        if not result.exists():
            raise ChildProcessError(done.stderr.strip().rpartition("\n")[2])
        head, tensors = unpack(result.read_bytes())
    if "error" in head:
        raise UserError(head["error"])
    return head, tensors or {}


def _answer(module: str, name: str, *words: str) -> Answer:
    from fluffle.worker.engines.runtime import configure
    from fluffle.worker.tasks.registry import set_local_task

    try:
        experiment = Experiment.stored(sys.stdin.read())
        configure(1, experiment.training.engine)
        set_local_task()
        answer: Answer = getattr(importlib.import_module(module), name)(experiment, *words)
    except UserError as error:
        return {"error": str(error)}, {}
    return answer


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(pack(*_answer(*sys.argv[2:])))
