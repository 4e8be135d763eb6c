"""Runs small random federations in which momentum can do harm. The rounds have the same clients.

python benchmarks/defaults/hardships.py [FIRST_SEED [COUNT]]
"""

import math
import sys
from dataclasses import replace
from itertools import count, islice

import numpy as np
from federations import Federation
from troubles import Trial, Trouble, print_rows

KINDS = ("long trainings", "DP-SGD", "hostile", "a third at work", "paced")
MAX_CLIENTS = 40
#: A run has the time for this many updates of each client that trains at the same time.
LAPS = 40


def draw(seed: int) -> Trouble:
    federation = Federation.draw(seed)
    durations = 10 * federation.seconds / np.median(federation.seconds)
    federation = replace(federation, seconds=durations, event="none")
    clients = at_once = len(durations)
    kind = KINDS[seed % len(KINDS)]
    if kind == "long trainings":
        federation = replace(federation, epochs=20)
    elif kind == "DP-SGD":
        federation = replace(federation, noise_multiplier=2.0)
    elif kind == "hostile":
        federation = replace(federation, hostile=math.ceil(clients / 10))
    elif kind == "a third at work":
        at_once = math.ceil(clients / 3)
    seconds = LAPS / np.mean(1 / durations)
    return Trouble(federation, kind, seconds, np.full(clients, math.inf), at_once, tells=False)


def fits(trouble: Trouble) -> bool:
    """Sites, which odd seeds have, get no turns. So only pooled clients can be made to wait."""
    clients = len(trouble.ends)
    has_sites = trouble.federation.seed % 2
    return clients <= MAX_CLIENTS and not (has_sites and trouble.at_once < clients)


def main(first: int = 4000, number: int = 60) -> None:
    trials = []
    for trouble in islice(filter(fits, map(draw, count(first))), number):
        keys = {"strategy": "paced"} if trouble.kind == "paced" else {}
        trials.append(Trial.of(trouble, **keys))
        print(trials[-1], flush=True)
    print_rows({kind: [one for one in trials if one.trouble.kind == kind] for kind in KINDS})


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
