"""The interface of trackers, which receive the curves of a run while the run continues."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from fluffle.schemas import Experiment


class Point(NamedTuple):
    """One measurement of a metric. ``at`` is the Unix time, and ``step`` is the version."""

    tag: str
    step: int
    value: float
    at: float


@dataclass(frozen=True)
class RunMetadata:
    """What a tracker learns about the run when it begins."""

    run_id: str
    name: str
    experiment: Experiment


class Tracker(Protocol):
    """Receives a run's curves. Only one thread uses a tracker. If a method raises an error, Fluffle
    calls this method again.

    >>> class Printed:
    ...     def open(self, about): return {}
    ...     def write(self, points):
    ...         for point in points: print(point.tag, point.step, point.value)
    ...     def close(self, status): print(status)
    >>> Printed().write([Point("evaluation/accuracy", 3, 0.5, 0.0)])
    evaluation/accuracy 3 0.5
    """

    def open(self, about: RunMetadata) -> dict[str, int]:
        """Begin to receive the measurements of a run, also after a restart. Returns the last stored
        step of each metric that the tracker already has.
        """
        ...

    def write(self, points: Sequence[Point]) -> None:
        """Store these measurements, so that they survive a crash after this call."""
        ...

    def close(self, status: str) -> None:
        """Finish. ``status`` says how the run ended. If the run was only stopped and can continue,
        ``status`` is "running".
        """
        ...


def without_credentials(text: str) -> str:
    """Returns the text of a tool's error without the users and passwords in its URLs."""
    return re.sub(r"//\S+@", "//", text)


def scalars(experiment: Experiment) -> dict[str, Any]:
    """Returns the experiment's settings as single values, by TABLE.KEY."""
    tables = experiment.model_dump(mode="json", exclude_none=True)
    return {
        f"{table}.{key}": value
        for table, keys in tables.items()
        if isinstance(keys, dict)
        for key, value in keys.items()
    }
