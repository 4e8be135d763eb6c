"""Chooses the peers' settings in one process, under a virtual clock and without faults.

python benchmarks/fleet/tune.py [rounds] [fedbuff]
"""

import heapq
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count, product
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "links"))

import workload
from scenarios import PLACES, TARGET, WIDTHS, share_of
from tables import print_head, print_row
from workload import Weights

from fluffle.worker.datasets import fetch

#: measure.py uses other seeds.
SEEDS = (100, 101, 102)
#: A run that has not reached the target counts with this time.
LIMIT_S = 200
Versions = Iterator[tuple[float, Weights]]


def turn_times(weights: Weights) -> list[float]:
    """Returns the seconds in which each machine downloads, trains and uploads."""
    size = sum(array.nbytes for array in weights.values())
    return [place.training_s + 2 * size / place.link.bytes_a_second for place in PLACES]


def difference(weights: Weights, share: int, version: int) -> tuple[Weights, int]:
    trained, examples = workload.train(weights, share, version, seconds=0)
    return {name: trained[name] - weights[name] for name in weights}, examples


def rounds(answers: int, nesterov: bool, momentum: float, rate: float) -> Versions:
    """FedAvgM, which waits for the fastest machines. The shares move on after each round."""
    weights = workload.first_weights()
    round_s = turn_times(weights)[answers - 1]
    velocity = dict.fromkeys(weights, 0)
    for version in count():
        updates = [
            difference(weights, share_of(place, version), version) for place in range(answers)
        ]
        total = sum(examples for _, examples in updates)
        for name in weights:
            mean = sum(update[name] * (examples / total) for update, examples in updates)
            velocity[name] = momentum * velocity[name] + mean
            step = mean + momentum * velocity[name] if nesterov else velocity[name]
            weights[name] = weights[name] + rate * step
        yield (version + 1) * round_s, weights


def fedbuff(buffer: int, staleness: bool, rate: float) -> Versions:
    """FedBuff, in which a machine trains each version once at most, and the shares in turn."""
    weights = workload.first_weights()
    times = turn_times(weights)
    idle, busy, updates = [*range(len(PLACES))], [], []
    turns = [0] * len(PLACES)
    now = 0.0
    for version in count():
        for place in idle:
            heapq.heappush(busy, (now + times[place], place, version, weights))
        idle, updates = [], []
        while len(updates) < buffer:
            now, place, base_version, base = heapq.heappop(busy)
            update, _ = difference(base, share_of(place, turns[place]), base_version)
            weight = 1 / (1 + (version + 1 - base_version) ** 0.5) if staleness else 1
            updates.append((update, weight))
            turns[place] += 1
            idle.append(place)
        weights = {
            name: array + rate / buffer * sum(update[name] * weight for update, weight in updates)
            for name, array in weights.items()
        }
        yield now, weights


def seconds(versions: Versions, data: Path) -> float:
    os.environ["LINKS_FOLDER"] = str(data / "run")
    for now, weights in versions:
        if now > LIMIT_S or workload.accuracies(weights, data)[0] >= TARGET:
            break
    return min(now, LIMIT_S)


def print_grid(method: Callable[..., Versions], folders: list[Path], **grid: tuple) -> None:
    print_head(*grid, "seconds", "mean")
    for values in product(*grid.values()):
        found = [round(seconds(method(*values), folder)) for folder in folders]
        print_row(*values, found, round(statistics.fmean(found)))


@contextmanager
def data_folders() -> Iterator[list[Path]]:
    """Yields a temporary folder with the data of each seed."""
    with tempfile.TemporaryDirectory() as temporary:
        folders = [Path(temporary, str(seed)) for seed in SEEDS]
        for seed, folder in zip(SEEDS, folders, strict=True):
            folder.mkdir()
            workload.write_data(fetch("fashion-mnist"), folder, seed, widths=WIDTHS)
        yield folders


def main() -> None:
    chosen = sys.argv[1:] or ["rounds", "fedbuff"]
    with data_folders() as folders:
        if "rounds" in chosen:
            grid = partial(print_grid, rounds, folders, answers=(4, 3, 2))
            grid(nesterov=(False,), momentum=(0, 0.4, 0.7), rate=(1, 1.5, 2))
            grid(nesterov=(True,), momentum=(0.8, 0.9), rate=(0.75, 1))
        if "fedbuff" in chosen:
            rates = (0.3, 0.5, 0.75, 1)
            print_grid(fedbuff, folders, buffer=(1,), staleness=(False,), rate=(0.2, *rates))
            print_grid(fedbuff, folders, buffer=(1,), staleness=(True,), rate=rates[1:])
            print_grid(fedbuff, folders, buffer=(2,), staleness=(False,), rate=rates)


if __name__ == "__main__":
    main()
