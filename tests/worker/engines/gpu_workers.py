"""Starts ten workers and an evaluator together, on a stand-in for NVIDIA's driver. Later, it kills
one worker and starts another. Prints the peaks of the GPU as JSON.

The arguments are the broker's URL, a federation and an empty folder. The stand-in counts for all
processes in the file ``STANDIN_GPU`` (see ``tests/gpu/standins/tensorflow/sharing.c``).
"""

import json
import os
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

WORKERS = 10
#: Less than the test's timeout, which would leave the workers running.
LONGEST_S = 840
#: The examples have 540 MB, and the outputs of the wide layer for a batch have 288 MB.
TASK = """
import numpy as np
import fluffle as fl

class Wide(fl.Task):
    def model(self):
        from keras import Input, Sequential, layers

        hidden = [layers.RepeatVector(3000), layers.GlobalMaxPooling1D()]
        return Sequential([Input((750,)), *hidden, layers.Dense(3, "softmax")])

    def dataset(self):
        return np.zeros((180_000, 750), "float32"), np.arange(180_000) % 3

    def test(self):
        return np.zeros((16, 750), "float32"), np.arange(16) % 3
"""
EXPERIMENT = """
[experiment]
versions = 100000
[task]
name = "wide.py:Wide"
clients = 20
validation = 0.0
[partition]
examples_per_client = 80
[training]
epochs = 1
batch_size = 32
[participation]
pause_s = [5.0, 5.0]
[admission]
norm_factor = 0
[evaluation]
every_updates = 10
"""


def state_home(folder: Path, name: str) -> str:
    """Makes a state folder that shares only the GPU's records with the other processes. If workers
    shared all of it, the machine's free memory would decide how many of them stand by.
    """
    own = folder / "state" / name / "fluffle"
    own.mkdir(parents=True)
    (folder / "cards").mkdir(exist_ok=True)
    (own / "cards").symlink_to(folder / "cards")
    return str(own.parent)


def measure(url: str, federation: str, folder: Path, stack: ExitStack) -> dict[str, int]:
    (folder / "wide.py").write_text(TASK)
    (folder / "experiment.toml").write_text(EXPERIMENT)
    variables = {"FLUFFLE_BROKER": url, "FLUFFLE_TASK": str(folder), "FLUFFLE_REQUIRE_GPU": "1"}
    running: dict[str, subprocess.Popen[bytes]] = {}
    deadline = time.monotonic() + LONGEST_S

    def start(name: str, *arguments: str) -> None:
        command = [sys.executable, "-m", "fluffle", *arguments, "--federation", federation]
        environment = os.environ | variables | {"XDG_STATE_HOME": state_home(folder, name)}
        log = stack.enter_context((folder / f"{name}.log").open("wb"))
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
        running[name] = stack.enter_context(process)
        stack.callback(process.kill)

    def start_worker(number: int) -> None:
        start(f"worker-{number}", "worker", "--journal", f"worker-{number}.jsonl")

    def wait_until(is_done: Callable[[], bool]) -> None:
        while not is_done():
            if time.monotonic() > deadline:
                sys.exit(f"Only {workers_that_trained()} workers have trained: see {folder}.")
            for name, process in running.items():
                if process.poll() is not None:
                    sys.exit(f"{name} has ended: {(folder / f'{name}.log').read_text()[-1500:]}")
            time.sleep(0.5)

    def workers_that_trained() -> int:
        return sum("client-update" in file.read_text() for file in folder.glob("worker-*.jsonl"))

    def has_examples(number: int) -> bool:
        return "Each batch is copied" not in (folder / f"worker-{number}.log").read_text()

    start("aggregator", "aggregator", "experiment.toml", "--out", "run")
    start("evaluator", "evaluator")
    for number in range(WORKERS):
        start_worker(number)
    wait_until(lambda: workers_that_trained() == WORKERS)
    with_examples = [number for number in range(WORKERS) if has_examples(number)]
    killed = running.pop(f"worker-{with_examples[0]}")
    killed.kill()
    killed.wait()
    start_worker(WORKERS)
    wait_until(lambda: workers_that_trained() == WORKERS + 1)
    contexts, peak, refused = struct.unpack_from("3N", Path(os.environ["STANDIN_GPU"]).read_bytes())
    return {
        "contexts": contexts,
        "peak_mib": peak >> 20,
        "refused_allocations": refused,
        "with_examples": len(with_examples),
        "new_worker_has_examples": has_examples(WORKERS),
    }


if __name__ == "__main__":
    with ExitStack() as started:
        print(json.dumps(measure(sys.argv[1], sys.argv[2], Path(sys.argv[3]), started)))
