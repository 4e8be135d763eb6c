"""The clock for durations that go on while the machine sleeps. Others use ``time.monotonic``.

Unix time is only for dates, because a person or NTP may set it at any moment.
"""

import time

#: On macOS, ``CLOCK_MONOTONIC`` includes sleep, although ``time.monotonic`` does not.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def since_boot() -> float:
    """Returns the seconds since this machine has started."""
    return time.clock_gettime(_CLOCK)
