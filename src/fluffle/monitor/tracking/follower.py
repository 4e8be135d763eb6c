"""Follows a run's ledger and passes new measurements to trackers."""

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path

from fluffle.aggregator.ledger.facts.history import Row, history
from fluffle.aggregator.ledger.reader import NoRun
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.service import AggregatorService
from fluffle.base.errors import requires_extra, reraise_if_fatal
from fluffle.monitor.tracking.tracker import Point, RunMetadata, Tracker, without_credentials
from fluffle.plugins.registry import TRACKER
from fluffle.schemas import Experiment
from fluffle.schemas.codec import one_line
from fluffle.schemas.metrics.client_spread import CLIENT

EVERY_S = 3.0
#: During the run, only evaluations of this many newest versions are read. Late evaluations of older
#: versions are read when the run ends.
_LOOK_BACK = 1000
#: How long the end of a run waits for a tracker, in seconds.
LEAVE_S = 60.0
_log = logging.getLogger(__name__)
#: Columns with facts about the run, and columns that are not measurements.
_OF_RUN = ("time_s", "updates_total", "staleness_mean", "bytes_up", "bytes_down")
_NO_POINTS = ("version", "made_at", "closed_by", "examples", "updates", "evaluated_examples")
#: The prefix of a column's name -> the group of the column's curves.
_GROUPS = {"train_": "training", CLIENT: "by_client"}


def points_of(row: Row) -> Iterator[Point]:
    """Returns the measurements of one version, with names such as ``evaluation/accuracy``."""
    for name, value in row.items():
        if name in _NO_POINTS or value is None:
            continue
        group = "run" if name in _OF_RUN else "evaluation"
        short = name
        for prefix, other in _GROUPS.items():
            if name.startswith(prefix):
                group = other
                short = name.removeprefix(prefix)
        yield Point(f"{group}/{short}", row["version"], float(value), row["made_at"])


class Follower:
    """Inside this context, a thread reads the run's new measurements, and passes them to a tracker.
    At the end of the context, the tracker gets the remaining measurements.
    """

    def __init__(self, folder: Path, tracker: Tracker, leads: Callable[[], bool]) -> None:
        """leads: whether this process leads the run. While it does not, it sends nothing."""
        self._folder = folder
        self._tracker = tracker
        self._name = type(tracker).__name__
        self._leads = leads
        self._ended = threading.Event()
        self._last: dict[str, int] | None = None
        self._from = -1
        self._status = "running"
        self._troubled = ""
        self._thread = threading.Thread(target=self._follow, name="tracking", daemon=True)

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join(LEAVE_S)
        if self._thread.is_alive():
            _log.warning(
                "%s has not received all metrics. Repeat the command to send the missing metrics.",
                self._name,
            )

    def _follow(self) -> None:
        while not self._ended.wait(EVERY_S):
            self._try(self._poll_ledger)
        self._from = -1  # read late evaluations, too
        self._try(self._poll_ledger)
        if self._last is not None:
            self._try(lambda: self._tracker.close(self._status))

    def _try(self, action: Callable[[], None]) -> None:
        """Do this action; log its error. The next read tries again, and the run continues."""
        try:
            action()
        except BaseException as error:
            reraise_if_fatal(error)
            text = f"{self._name}: {one_line(without_credentials(str(error) or repr(error)))}"
            if text != self._troubled:
                _log.warning("%s; trying again", text)
            self._troubled = text

    def _poll_ledger(self) -> None:
        if not self._leads():
            return
        try:
            with open_ledger(self._folder) as ledger:
                rows = history(ledger, self._from)
                meta = ledger.meta
        except NoRun:  # the run begins later
            return
        self._status = meta["status"]
        if self._last is None:
            experiment = Experiment.stored(meta["experiment"])
            name = self._folder.resolve().name
            self._last = self._tracker.open(RunMetadata(meta["run_id"], name, experiment))
        last = self._last
        new = [p for row in rows for p in points_of(row) if p.step > last.get(p.tag, -1)]
        if new:
            self._tracker.write(new)
            last.update({point.tag: point.step for point in new})
        if rows:  # begin the next read at the first version whose evaluation may still arrive
            evaluated = [row["version"] for row in rows if "evaluated_examples" in row]
            newest: int = rows[-1]["version"]
            self._from = max([self._from, newest - _LOOK_BACK, *(v - 1 for v in evaluated)])


def trackers(
    tensorboard: Path | None,
    mlflow: str | None,
    others: Sequence[str] = (),
    wandb: Path | None = None,
) -> list[Tracker]:
    """Create the trackers that the user has chosen. Raises: UserError if a package is missing.

    others: the names of trackers from installed packages, or ``PATH/FILE.py:Class``.
    """
    found: list[Tracker] = [TRACKER.make(name, code=Path()) for name in others]
    for name, place in {"TensorBoard": tensorboard, "MLflow": mlflow, "WandB": wandb}.items():
        if place is not None:
            extra = name.lower()
            with requires_extra(extra, f"{extra} is not installed"):
                found.append(
                    getattr(import_module(f"fluffle.monitor.tracking.{extra}"), name)(place)
                )
    return found


@contextmanager
def tracked(service: AggregatorService, followed: Sequence[Tracker]) -> Iterator[None]:
    """Inside this context, all measurements of the run are sent to the trackers."""

    def leads() -> bool:
        return service.coordinator is not None or service.outcome is not None

    with ExitStack() as stack:
        for tracker in followed:
            stack.enter_context(Follower(service.folder, tracker, leads))
        yield
