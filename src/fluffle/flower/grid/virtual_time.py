"""The module ``time`` as an app sees it under the virtual clock.

A ServerApp sleeps on the run's clock, and reads it. A ClientApp's sleep makes its reply later.
Time-outs, a message's ``ttl`` and the ServerApp's ``metadata.created_at`` are on this clock too.
After a time-out, the node goes on working, and ``pull_messages`` gives the late reply.
"""

import sys
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import partial
from typing import Any

from fluffle.flower.generators import holds_rng
from fluffle.flower.internals import replace_member

_READINGS = ("time", "monotonic", "perf_counter")
#: The shortest duration. No two readings of the time are equal, because apps divide by durations.
_TICK_S = 1e-6
#: The sleeps of the ClientApp that this process runs now, in seconds.
_sleeps: list[float] = []


def take_client_sleep() -> float:
    """Returns how long ClientApps have slept since the last call."""
    seconds = sum(_sleeps)
    _sleeps.clear()
    return float(seconds)


class VirtualTime:
    """Stands in for the module ``time``."""

    def __init__(
        self, now: Callable[[], float] = float, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        """now, sleep: the run's clock, if this process has the ServerApp."""
        self._now = now
        self._sleep = sleep
        self._ticks = 0
        self._clients_slept_s = 0.0
        for name in _READINGS:
            real = getattr(time, name)
            setattr(self, name, partial(self._read, real, real()))

    def sleep(self, seconds: float) -> None:
        """As ``time.sleep``."""
        if holds_rng():
            _sleeps.append(seconds + _TICK_S)  # a sleep as long as the time-out is too long
            self._clients_slept_s += seconds
        else:
            self._sleep(seconds)

    def _read(self, real: Callable[[], float], start: float) -> float:
        if holds_rng():
            return real() + self._clients_slept_s
        self._ticks += 1
        return start + self._now() + self._ticks * _TICK_S

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)

    def put_into(self, places: Collection[str], stack: ExitStack) -> None:
        """Until ``stack`` ends, replace ``time`` and its clocks in the app's loaded modules.

        places: the app's objects, as ``MODULE:NAME``.
        """
        packages = {place.partition(":")[0].partition(".")[0] for place in places}
        ours = {id(getattr(time, name)): getattr(self, name) for name in (*_READINGS, "sleep")}
        ours[id(time)] = self
        for module_name, module in list(sys.modules.items()):
            if module_name.partition(".")[0] in packages:
                for name, value in list(vars(module).items()):
                    if id(value) in ours:
                        replace_member(stack, module, name, ours[id(value)])
