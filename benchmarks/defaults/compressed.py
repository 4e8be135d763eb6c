"""Runs small random federations whose clients compress their updates, as do those of the rounds.

python benchmarks/defaults/compressed.py [FIRST_SEED [COUNT]]
"""

import math
import sys
from collections import defaultdict
from dataclasses import replace
from itertools import count, islice

import numpy as np
from federations import Federation
from troubles import Trial, Trouble, print_rows

CLIENTS = range(5, 16)
#: A run has the time in which all clients together can send this many updates.
UPDATES = 300


def draw(seed: int) -> Trouble:
    """In half of the federations, a fifth of the clients leave after their first training."""
    federation = Federation.draw(seed).compressed()
    durations = 10 * federation.seconds / np.median(federation.seconds)
    federation = replace(federation, seconds=durations, event="none")
    rng = np.random.default_rng([seed, 4])
    clients = len(durations)
    ends = np.full(clients, math.inf)
    ends[rng.permutation(clients)[: rng.choice([0, clients // 5])]] = durations.min() / 2
    return Trouble(federation, "leave", UPDATES / np.sum(1 / durations), ends, clients, tells=False)


def main(first: int = 3000, number: int = 30) -> None:
    rows = defaultdict(list)
    small = (trouble for trouble in map(draw, count(first)) if trouble.at_once in CLIENTS)
    for trouble in islice(small, number):
        federation = trouble.federation
        trial = Trial.of(trouble)
        print(f"{trial}, {federation.compression}", flush=True)
        rows[federation.compression].append(trial)
        rows["unequal speeds" if np.ptp(federation.seconds) else "equal speeds"].append(trial)
    print_rows(dict(sorted(rows.items())))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
