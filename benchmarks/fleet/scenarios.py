"""The machines, the faults and the target, which are the same for all programs.

The variable ``FLEET`` chooses the machines.
"""

import os
from itertools import pairwise
from typing import NamedTuple

from network import Link


class Place(NamedTuple):
    """A kind of machine. A replacement takes the place of the machine that has vanished."""

    training_s: float
    link: Link

    @property
    def transfer_s(self) -> float:
        return MODEL_BYTES / self.link.bytes_a_second


#: The machines of each fleet, the one with the shortest turn first.
FLEETS = {
    "pool": (
        Place(4, Link(25, 0.02)),
        Place(6, Link(12.5, 0.04)),
        Place(8, Link(20, 0.02)),
        Place(12, Link(10, 0.06)),
    ),
    "far-pool": (
        Place(5, Link(40, 0.01)),
        Place(3, Link(8, 0.08)),
        Place(5, Link(10, 0.05)),
        Place(9, Link(5, 0.1)),
    ),
    "sites": (
        Place(3, Link(50, 0.01)),
        Place(5, Link(15, 0.03)),
        Place(4, Link(8, 0.08)),
        Place(9, Link(16, 0.04)),
    ),
}
FLEET = os.environ.get("FLEET", "pool")
PLACES = FLEETS[FLEET]
#: Whether each machine has only its own share of the examples.
HAS_SITES = FLEET == "sites"
#: A perceptron of 2.5 MB. With a larger one, the runs would wait for the processors.
WIDTHS = (784, 500, 450, 10)
MODEL_BYTES = sum(4 * (inputs + 1) * outputs for inputs, outputs in pairwise(WIDTHS))
TARGET = 0.80
LIMIT_S = 300
SCENARIOS = ("steady", "vanishing", "killed")
#: The seconds at which a machine vanishes.
VANISH_S = range(20, LIMIT_S, 30)
#: The second at which the centre is killed.
KILL_S = 40
#: A replacement, or the centre, starts this long after the fault.
PAUSE_S = 10


def share_of(place: int, turn: int) -> int:
    """In a pool, a peer's machine takes the shares in turn, so that none depends on a slow one."""
    return place if HAS_SITES else (place + turn) % len(PLACES)
