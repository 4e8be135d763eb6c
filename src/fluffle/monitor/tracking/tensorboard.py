"""TensorBoard: event files, in a separate folder for each run."""

import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

# Prevents TensorBoard from importing TensorFlow, which is not needed to write files.
sys.modules.setdefault("tensorboard.compat.notf", ModuleType("tensorboard.compat.notf"))

from tensorboard.backend.event_processing.event_file_loader import EventFileLoader  # noqa: E402
from tensorboard.summary import Writer  # noqa: E402

from fluffle.monitor.tracking.tracker import Point, RunMetadata  # noqa: E402


class TensorBoard:
    """Writes metrics into ``folder/<run id>``. To compare runs, open ``folder`` in TensorBoard."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def open(self, about: RunMetadata) -> dict[str, int]:
        """Returns the last step of each metric in the event files that already exist. If a file
        ends with an incomplete record, this record is ignored.
        """
        folder = self._folder / about.run_id
        last: dict[str, int] = {}
        for path in sorted(folder.glob("events.out.tfevents.*")):
            for event in EventFileLoader(str(path)).Load():
                for value in event.summary.value:
                    last[value.tag] = max(event.step, last.get(value.tag, -1))
        self._writer = Writer(str(folder))
        return last

    def write(self, points: Sequence[Point]) -> None:
        """Append the points to the event file."""
        for point in points:
            self._writer.add_scalar(point.tag, point.value, point.step, wall_time=point.at)
        self._writer.flush()

    def close(self, status: str) -> None:
        """Close the event file."""
        self._writer.close()
