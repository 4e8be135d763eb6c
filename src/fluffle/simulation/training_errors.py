"""Collects the errors of this process's simulated trainings as they happen.

The ledger learns of an error only when its report arrives, which can be after a checkpoint.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from fluffle.base.errors import describe


@dataclass
class TrainingErrors:
    """How many trainings have ended, and which of them have failed."""

    trainings: int = 0
    #: The client and the error, by the number of earlier trainings.
    failures: dict[int, tuple[str, str]] = field(default_factory=dict)
    #: The clients with a training that has succeeded.
    trained: set[str] = field(default_factory=set)

    def add(self, client: str, error: str | None) -> None:
        """Count a training. error: None if it has succeeded."""
        if error is None:
            self.trained.add(client)
        else:
            self.failures[self.trainings] = client, error
        self.trainings += 1


_collectors: list[TrainingErrors] = []


@contextmanager
def collect_errors() -> Iterator[TrainingErrors]:
    """Within this context, the result counts the errors of all threads."""
    _collectors.append(errors := TrainingErrors())
    try:
        yield errors
    finally:
        _collectors.pop()


def note_training(client: str, error: BaseException | None = None) -> None:
    """Count a training that has ended."""
    for errors in _collectors:
        errors.add(client, None if error is None else describe(error, 300))
