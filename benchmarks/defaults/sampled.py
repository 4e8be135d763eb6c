"""Runs random federations in which only some clients train at a time, beside tuned rounds.

python benchmarks/defaults/sampled.py [FIRST_SEED [COUNT]]
"""

import math
import sys

import numpy as np
from federations import CLASSES, Federation
from troubles import Trial, Trouble, print_rows

#: The spread of the clients' durations, which are log-normal.
SPEEDS = {"equal": 0.0, "mildly unequal": 0.4, "stragglers": 1.0}
#: All clients, and those that train at a time.
SIZES = [(30, 10), (100, 10), (100, 30), (200, 20)]
ROUNDS = 30


def draw(seed: int) -> Trouble:
    rng = np.random.default_rng([seed, 3])
    clients, at_once = SIZES[rng.integers(len(SIZES))]
    kind = list(SPEEDS)[seed % len(SPEEDS)]
    sizes = np.sort(60 * rng.lognormal(0, rng.choice([0, 0.7]), clients)).clip(10).astype(int)
    concentration = float(rng.choice([0.25, 1, 100]))
    mixes = rng.dirichlet([concentration] * CLASSES, clients)
    seconds = 10 * rng.lognormal(0, SPEEDS[kind], clients)
    training = str(rng.choice(["SGD", "Adam"])), int(rng.choice([1, 3]))
    # Only even seeds have pooled clients.
    federation = Federation(2 * seed, sizes, mixes, seconds, kind, concentration, *training, "none")
    round_s = np.quantile(seconds, 1 - 1 / at_once)
    return Trouble(federation, kind, ROUNDS * round_s, np.full(clients, math.inf), at_once, False)


def main(first: int = 6000, number: int = 36) -> None:
    trials = []
    for seed in range(first, first + number):
        trials.append(Trial.of(draw(seed)))
        print(trials[-1], flush=True)
    rows = {kind: [one for one in trials if one.trouble.kind == kind] for kind in SPEEDS}
    print_rows(rows | {"all": trials})


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
