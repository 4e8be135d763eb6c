"""A site's part in each run of a study, as its audit log and its account tell it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from fluffle.schemas import ClientFailed, ClientUpdate, Evaluation, Event


class SentMetrics(NamedTuple):
    """The figures of one message, which are about one version."""

    version: int
    metrics: dict[str, float]
    #: The number of examples that the message has named.
    examples: int | None


@dataclass
class LoggedRun:
    """A run for which the site has read its data, or has sent something under an approval."""

    settings: dict[str, str] = field(default_factory=dict)
    updates: int = 0
    #: The newest results of a training, and the newest ones on held-out examples.
    trained: SentMetrics | None = None
    measured: SentMetrics | None = None


class LoggedRuns:
    """Takes the lines about one study, the oldest first."""

    def __init__(self) -> None:
        #: By the run's id.
        self.joined: dict[str, LoggedRun] = {}
        self._declined: dict[str, None] = {}

    @property
    def declined(self) -> list[str]:
        """The runs that the site has refused or could not begin, and has not joined later."""
        return [run_id for run_id in self._declined if run_id not in self.joined]

    def add(self, entry: Mapping[str, Any]) -> None:
        """Take a line of any kind."""
        if not (run_id := entry.get("run_id")):
            return
        what, kind = entry["what"], entry.get("type")
        if what == "run":
            self._run(run_id).settings = dict(entry.get("settings", {}))
        elif kind == Event.type and "study" in entry:
            self._declined[str(run_id)] = None
        elif what != "sending":
            return
        elif kind == ClientUpdate.type:
            run = self._run(run_id)
            run.updates += 1
            run.trained = _metrics(entry, "base_version") or run.trained
        elif kind == Evaluation.type:
            run = self._run(run_id)
            run.measured = _metrics(entry, "version") or run.measured
        elif kind == ClientFailed.type and "approved_at" in entry:
            self._run(run_id)

    def _run(self, run_id: object) -> LoggedRun:
        return self.joined.setdefault(str(run_id), LoggedRun())


def _metrics(entry: Mapping[str, Any], version: str) -> SentMetrics | None:
    content = entry.get("content", {})
    sent = content.get("metrics", {})
    metrics = {name: value for name, value in sent.items() if isinstance(value, int | float)}
    if not metrics or version not in entry:
        return None
    return SentMetrics(entry[version], metrics, content.get("examples"))
