"""How long work may make no progress before it counts as hung.

A *pause* is a time without a step or a new byte. If nobody counts steps, a whole training is one
pause. A pause may be ``FACTOR`` times as long as the longest one in the last trainings, so the rule
holds for trainings of seconds and of hours.

After this time, the coordinator stops waiting, a worker or site warns in its log, and a display
says why the run has stalled. They differ in the shortest timeout, because a needless warning costs
less than a needless end of a wait. All times are in seconds.
"""

from collections.abc import Iterable

#: A worker or site first reports a training after this time.
FIRST_REPORT_S = 2.0

FACTOR = 3.0
#: A hang that has ended raises the timeout only for so many trainings.
_TRAININGS = 5

#: The coordinator's shortest timeout in a client's first training: if nothing is known, and after
#: a counted step. In later trainings, it is the time within which the next report must come.
FIRST_WAIT_S = 6 * 3600.0
FIRST_WAIT_WITH_STEPS_S = 600.0
#: No wait for a client is longer. Steps can be counted for ever, and a site may claim progress.
LONGEST_S = 7 * 24 * 3600.0
#: After so long a pause within a loop, its steps no longer shorten the first wait.
SLOW_STEP_S = 180.0
#: The shortest timeout before a warning: in the first training, and later at a site or a worker.
FIRST_WARNING_S = 300.0
SITE_WARNING_S = 30.0
WORKER_WARNING_S = 90.0
#: The shortest timeout of a display: for a site's answer, a turn's start and a leader's report.
DISPLAY_WARNING_S = 60.0


def hang_timeout_s(pauses: Iterable[float], least_s: float) -> float:
    """Returns the length from which a pause is a hang. pauses: recent ones that have ended."""
    return max(least_s, FACTOR * max(pauses, default=0.0))


def recent_pauses(earlier: Iterable[float], newest_s: float) -> tuple[float, ...]:
    """Returns the pauses that count after one more training. newest_s: its longest pause."""
    return (*earlier, newest_s)[-_TRAININGS:]
