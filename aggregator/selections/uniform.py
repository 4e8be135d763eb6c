"""Chooses every available client with the same probability."""

import hashlib
import math
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence

import numpy as np

from fluffle.aggregator.selections.base import SALT, AllBut, Moment, Selection

_TRIES = 32


class Uniform(Selection):
    """Chooses every client with the same probability."""

    def choose(self, moment: Moment, size: int) -> Sequence[str]:
        """For a cohort, returns ``size`` different clients, sorted by number. Otherwise, returns
        one client.
        """
        if not moment.together:
            one = choose(moment.seed, moment.turn, moment.clients, moment.may)
            return [] if one is None else [one]
        excluded = np.sort(np.array([int(name) for name in _excluded(moment)], np.int64))
        count = moment.clients - len(excluded)
        places = np.sort(moment.generator().choice(count, size=min(size, count), replace=False))
        # A client's number is its place among the candidates, plus the excluded clients before it.
        skipped = np.searchsorted(excluded - np.arange(len(excluded)), places, side="right")
        return [str(number) for number in places + skipped]


def _excluded(moment: Moment) -> Iterable[str]:
    if isinstance(moment.may, AllBut):
        return moment.may.excluded
    return (name for name in map(str, range(moment.clients)) if not moment.may(name))


def choose(seed: int, turn: int, clients: int, may: Callable[[str], bool]) -> str | None:
    """Returns a random client that may be chosen, or None if there is none. ``clients``: the number
    of all clients.
    """
    # Rejection sampling: the cost does not depend on the number of clients.
    for draw in _draws(seed, turn, clients):
        if may(str(draw)):
            return str(draw)
    rng = np.random.default_rng([SALT, seed, turn])
    # Almost no client may be chosen. Visit each client once, from a random start and with a random
    # stride.
    start = int(rng.integers(clients))
    stride = _stride(int(rng.integers(1, clients + 1)), clients)
    for i in range(clients):
        name = str((start + i * stride) % clients)
        if may(name):
            return name
    return None


def _draws(seed: int, turn: int, clients: int) -> Iterator[int]:
    """Returns ``_TRIES`` independent random clients. Uses a hash, because seeding a generator takes
    ten times as long.
    """
    for block in range(_TRIES // 8):
        digest = hashlib.blake2b(struct.pack("<4Q", SALT, seed, turn, block)).digest()
        for number in struct.unpack("<8Q", digest):
            yield number % clients


def _stride(wanted: int, clients: int) -> int:
    while math.gcd(wanted, clients) != 1:
        wanted += 1
    return wanted
