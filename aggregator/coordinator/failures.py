"""Counts failures in a row, to end a run in which every training fails."""

from __future__ import annotations

#: A run ends after a certain number of failures in a row: the number of clients that may train at
#: the same time. But the run never ends after fewer failures than the first number here, and always
#: ends after the second number.
LEAST_FAILURES, MAX_FAILURES = 3, 30


class FailuresInARow:
    """Counts the trainings that have failed since the last successful training."""

    def __init__(self, concurrency: int) -> None:
        self.count = 0
        self._enough = max(LEAST_FAILURES, min(concurrency, MAX_FAILURES))
        #: The number of the turn with the first of these failures.
        self._since = 0

    def add(self, turn: int) -> None:
        """Count a failed training."""
        self._since = turn if not self.count else self._since
        self.count += 1

    def clear(self) -> None:
        """Count from 0 again, because a training was successful."""
        self.count = 0

    def hopeless(self, oldest_open: float, initialising: bool) -> bool:
        """Returns whether so many trainings have failed in a row that the run should end. But the
        run continues while a turn that is older than these failures is still open.

        Without this rule, a broken worker that fails quickly could end the run of many slow
        workers. oldest_open: the lowest number of an open turn.
        """
        if initialising:
            return self.count >= LEAST_FAILURES
        return self.count >= self._enough and oldest_open > self._since
