"""A machine's training, which all programs call, and the journal of all finished trainings.

The variables ``SITE`` and ``PLACE`` have the machine's number and its place.
"""

import fcntl
import json
import os
import time
from functools import cache
from pathlib import Path
from typing import NamedTuple

import workload
from scenarios import PLACES, share_of
from workload import Weights

JOURNAL = "trainings.jsonl"


class Training(NamedTuple):
    #: The update carries this name, so that a version can list its trainings.
    name: str
    machine: int
    share: int
    version: int
    began: float
    ended: float


def train(
    name: str,
    weights: Weights,
    share: int,
    version: int,
    steps: int | None = None,
    losses: list[float] | None = None,
) -> tuple[Weights, int]:
    """Train on this machine's one GPU. Returns the new weights and the number of examples.

    steps, losses: as for ``workload.train``.
    """
    machine = int(os.environ["SITE"])
    with (workload.folder() / f"gpu{machine}").open("w") as gpu:
        fcntl.flock(gpu, fcntl.LOCK_EX)
        began = time.time()
        result = workload.train(weights, share, version, seconds_for(place(), steps), steps, losses)
        line = json.dumps([name, machine, share, version, began, time.time()])
        with (workload.folder() / JOURNAL).open("a") as journal:
            journal.write(f"{line}\n")  # NVFlare replaces print
    return result


def seconds_for(place: int, steps: int | None) -> float:
    """An epoch takes the same time with each share, so a step takes its part of the mean epoch."""
    return PLACES[place].training_s * (steps / _mean_steps() if steps else 1)


@cache
def _mean_steps() -> float:
    sizes = [len(workload.examples_of(share)[1]) for share in range(len(PLACES))]
    return sum(size // workload.BATCH_SIZE for size in sizes) / len(sizes)


def share_for(turn: int) -> int:
    return share_of(place(), turn)


def finished(folder: Path) -> list[Training]:
    journal = folder / JOURNAL
    lines = journal.read_text().splitlines() if journal.exists() else []
    return [Training(*json.loads(line)) for line in lines]


def place() -> int:
    return int(os.environ["PLACE"])
