"""Saves each version of a peer's server, with its momentum, and gives it to measure.py."""

import pickle
from pathlib import Path
from typing import NamedTuple

import workload
from workload import Weights

FILE = "checkpoint.pickle"


class Checkpoint(NamedTuple):
    version: int
    weights: Weights
    velocity: Weights | None = None
    #: The names of all trainings that have gone into these weights.
    trainings: frozenset[str] = frozenset()

    def save(self) -> None:
        new = workload.folder() / "checkpoint.new"
        new.write_bytes(pickle.dumps(self))
        new.rename(workload.folder() / FILE)
        workload.publish(self.version, self.weights)


def exists() -> bool:
    return (workload.folder() / FILE).exists()


def read(folder: Path) -> Checkpoint:
    return pickle.loads((folder / FILE).read_bytes())


def resume() -> Checkpoint:
    """Returns the last version. Without one, waits for the start and makes version 0."""
    if exists():
        last = read(workload.folder())
    else:
        workload.wait_for_start()
        last = Checkpoint(0, workload.first_weights())
    # The server may have been killed before it had published this version.
    last.save()
    return last
