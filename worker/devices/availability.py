"""Availability of clients: the next time at which a client can start."""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np

from fluffle.schemas.tables.device_tables import Row, parse_rows
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.worker.devices.named_rows import clients_of_rows
from fluffle.worker.devices.random_numbers import generator

#: A function (client, seconds since the run began) that returns the next time when the client is
#: available.
NextStart = Callable[[str, float], float]

#: The number of parts into which the period of diurnal availability is divided. A client can become
#: available or unavailable only between two parts.
_PARTS = 48


def next_start(table: DevicesTable, seed: int, names: Sequence[str] = ()) -> NextStart:
    """Returns a function that uses the experiment's rules to compute when a client is next
    available. names: as for ``clients_of_rows``.
    """
    match table.availability:
        case "diurnal":
            return _diurnal(seed, table.period_s or 86_400.0, table.available or 0.5)
        case "on_off":
            return _on_off(seed, table.on_s or 600.0, table.off_s or 600.0)
        case "trace":
            rows = parse_rows(table.trace or "")
            if clients := clients_of_rows(table.trace or "", names):
                pairs = zip(clients, rows, strict=True)
                rows = [(-1 if client is None else client, *row[1:]) for client, row in pairs]
            return _trace(rows)
        case _:
            return lambda client, now: now


def _diurnal(seed: int, period_s: float, available: float) -> NextStart:
    """Returns a function that computes when a client is available next. Availability is diurnal: in
    each part of the period, a client is available with the probability p(t)::

        p(t) = a + min(a, 1 - a) * sin(2 pi * (t / period + phase))

    The mean of p is a. If a <= 1/2, the smallest p is 0. If a >= 1/2, the largest p is 1. Each
    client has its own phase.
    """
    part_s = period_s / _PARTS
    swing = min(available, 1 - available)

    @cache
    def phase(client: int) -> float:
        return float(generator("phase", seed, client).random())

    def is_on(client: int, part: int) -> bool:
        p = available + swing * math.sin(2 * math.pi * ((part + 0.5) / _PARTS + phase(client)))
        return float(generator("slot", seed, client, part).random()) < p

    def start(client: str, now: float) -> float:
        part = int(now // part_s)
        if is_on(int(client), part):
            return now
        while not is_on(int(client), part):
            part += 1
        return part * part_s

    return start


class _Changes(NamedTuple):
    """When a client's periods begin, as far as they are drawn."""

    times: list[float]
    first_is_on: bool
    rng: np.random.Generator


def _on_off(seed: int, on_s: float, off_s: float) -> NextStart:
    """Returns the function for clients that are alternately available and away. Each period has an
    exponentially distributed length. So the availability is a two-state Markov chain, which is
    stationary from the start.
    """

    @cache
    def changes(client: int) -> _Changes:
        rng = generator("on_off", seed, client)
        first_is_on = bool(rng.random() < on_s / (on_s + off_s))
        return _Changes([0.0], first_is_on, rng)

    def start(client: str, now: float) -> float:
        times, first_is_on, rng = changes(int(client))
        while times[-1] <= now:
            is_on = first_is_on == (len(times) % 2 == 1)
            times.append(times[-1] + rng.exponential(on_s if is_on else off_s))
        interval = bisect_right(times, now) - 1
        is_on = first_is_on == (interval % 2 == 0)
        return now if is_on else times[interval + 1]

    return start


def _trace(rows: list[Row]) -> NextStart:
    """Returns a function that uses the intervals of a trace to compute when a client is next
    available. Each row has a client, and the start and end of an interval in seconds. After the
    last interval, the trace begins again.
    """
    spans: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for client, begin, end in rows:
        spans[str(int(client))].append((begin, end))
    length = max(end for of_one in spans.values() for _, end in of_one)
    for of_one in spans.values():
        of_one.sort()

    def start(client: str, now: float) -> float:
        rounds, within = divmod(now, length)
        for begin, end in spans.get(client, ()):
            if within < end:
                return max(now, rounds * length + begin)
        if client not in spans:
            return math.inf
        return (rounds + 1) * length + spans[client][0][0]

    return start
