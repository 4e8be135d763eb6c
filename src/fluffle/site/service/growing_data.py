"""What a site knows about its changing data: their edition, and which held-out rows are recent.

A file beside the site's current model keeps this across restarts, with the sides of the first rows
(``fluffle.worker.data.growing_rows``). It has hashes, but no values.
"""

import hashlib
import os
import time
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.durable_files import make_folders, replace_file
from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.codec import pack, unpack
from fluffle.schemas.wire.update_facts import HEALTH_COUNTS, SiteHealth
from fluffle.site.measurements.train_test_overlap import SeenExamples
from fluffle.site.service.run_provenance import fingerprint
from fluffle.site.training_process.process import ChildLost, TaskFailed
from fluffle.site.training_process.protocol import (
    ExpectGrowth,
    ListSources,
    Marks,
    Sources,
    TakeSides,
    Value,
)
from fluffle.site.training_process.task_proxy import Ask
from fluffle.worker.data.file_watch import FileWatch
from fluffle.worker.data.growing_rows import distinct_hashes

#: The recent held-out rows are those of the last editions that together have so many.
_RECENT_ROWS = 40


class _Known(Value):
    """The head of the file."""

    run_id: str = ""
    #: A hash of the data's path, and one of the rows that were read last.
    place: str = ""
    sha256: str = ""
    #: 0 for the run's first rows.
    edition: int = 0
    #: When these rows were first read, in seconds since 1970.
    read_at: int | None = None
    #: Those of the run's first reading, or later ones with which an update has counted.
    columns: str | None = None


class GrowingData:
    """Follows the data of a site's own task."""

    def __init__(self, file: Path, data: Path | None) -> None:
        """Raises: UserError if the file cannot be read."""
        self._file = file
        self._data = data
        self.watch = FileWatch()
        #: What the last reading of this process has found.
        self.sources: Sources | None = None
        #: Why the files could not be read since then, or "".
        self.trouble = ""
        self._known = _Known()
        #: The updates from other columns that wait for a verdict.
        self._on_trial: set[str] = set()
        self._sides: Tensors = {}
        #: A hash of each held-out row, and the edition in which it came.
        self._held_out: NDArray[Any] = np.zeros(0, np.uint64)
        self._came_in: NDArray[Any] = np.zeros(0, np.int64)
        try:
            head, arrays = unpack(file.read_bytes())
            self._known, self._sides = _Known.model_validate(head), dict(arrays or {})
            self._held_out, self._came_in = map(self._sides.pop, ("rows/held_out", "rows/came_in"))
        except FileNotFoundError:
            pass
        except OSError, ValueError, KeyError:
            raise UserError(
                f"{file} cannot be read, and it says which rows are held out. Restore it, or "
                "delete it and start a new run."
            ) from None

    @property
    def edition(self) -> int:
        """Grows with each change of the rows."""
        return self._known.edition

    @property
    def health(self) -> SiteHealth:
        """What the last reading has found."""
        counts = self.sources.model_dump(include={*HEALTH_COUNTS}) if self.sources else {}
        changed_at = self._known.read_at or self.edition or None
        return SiteHealth(**counts, changed_at=changed_at, is_unreadable=bool(self.trouble))

    @property
    def has_other_columns(self) -> bool:
        """Whether the columns or their order have changed, and the run has not accepted this."""
        return self.sources is not None and self.sources.columns not in (None, self._known.columns)

    def on_update(self, update_id: str) -> None:
        """Note an update from the present rows."""
        if self.has_other_columns:
            self._on_trial.add(update_id)

    def on_verdict(self, update_id: str, has_counted: bool) -> None:
        """An update counts only if its columns are those of the other sites."""
        if has_counted and update_id in self._on_trial and self.sources:
            self._known = self._known.model_copy(update={"columns": self.sources.columns})
            self._save()
        self._on_trial.discard(update_id)

    def recent_rows(self) -> NDArray[np.int32] | None:
        """Returns the indices of the recent held-out rows; None if all are recent."""
        if len(self._came_in) <= _RECENT_ROWS:
            return None
        is_recent = self._came_in >= np.sort(self._came_in)[-_RECENT_ROWS]
        return None if is_recent.all() else np.flatnonzero(is_recent).astype(np.int32)

    def begin_reading(self, run_id: str, seen: SeenExamples) -> ExpectGrowth:
        """Returns what a new child must know. seen: the examples that the run has had so far."""
        if run_id != self._known.run_id:
            place = hashlib.sha256(os.fsencode((self._data or Path()).absolute())).hexdigest()
            # The sides outlast a run, because its model stays in use and meets the next run's.
            self._sides = self._sides if place == self._known.place else {}
            self._known = _Known(run_id=run_id, place=place)
            self.sources = None
        self.watch.begin()
        return self.memory(seen)

    def memory(self, seen: SeenExamples | None = None) -> ExpectGrowth:
        """As ``begin_reading``, for a child whose reading does not count."""
        seen = SeenExamples() if self._sides or seen is None else seen
        return ExpectGrowth(
            sides=self._sides,
            have_changed=bool(self.edition or self.sources),
            seen=(
                seen.salt,
                np.array(seen.trained, np.uint64),
                np.array(seen.untouched, np.uint64),
            ),
        )

    def list_sources(self, ask: Ask) -> Sources:
        """Raises: TaskFailed if the task could list its examples before, and cannot now."""
        try:
            return ask(ListSources())
        except TaskFailed as error:
            if isinstance(error, ChildLost) or (self.sources and self.sources.sha256):
                raise
            return Sources()  # an ArrayTask may have a dataset() only for simulations

    def end_reading(self, sources: Sources, test: Marks | None, ask: Ask) -> None:
        """A child has read the data. test: the marks of the held-out rows, if it can list them."""
        if self.sources is None or self.sources.columns != sources.columns:
            self._on_trial.clear()
        self.sources, self.trouble = sources, ""
        paths = self.watch.paths = sources.paths or ([self._data] if self._data else [])
        sha256 = (
            sources.sha256 or hashlib.sha256(f"{[*map(fingerprint, paths)]}".encode()).hexdigest()
        )
        known = self._known
        self.watch.end(has_news=sha256 != known.sha256)
        # A time is larger than all earlier editions, even if the file was lost in between.
        edition = max(known.edition + 1, int(time.time())) if known.sha256 else 0
        if sha256 != known.sha256:
            facts = {"sha256": sha256, "edition": edition, "read_at": int(time.time())}
            self._known = known.model_copy(update=facts)
            came_in = dict(zip(self._held_out.tolist(), self._came_in.tolist(), strict=True))
            self._held_out = distinct_hashes(
                () if test is None else (mark.tobytes() for mark in test)
            )
            editions = [came_in.get(row, edition) for row in self._held_out.tolist()]
            self._came_in = np.array(editions, np.int64)
        if known.columns is None and sources.columns:
            self._known = self._known.model_copy(update={"columns": sources.columns})
        self.keep_sides(ask, must_save=self._known is not known)

    def keep_sides(self, ask: Ask, must_save: bool = False) -> None:
        """Store the splits that the child has made for the first time, before it sends a result."""
        new = ask(TakeSides()).sides
        if new or must_save:
            self._sides |= new
            self._save()

    def _save(self) -> None:
        rows = {"rows/held_out": self._held_out, "rows/came_in": self._came_in}
        with explain_os_errors(f"write {self._file}"):
            make_folders(self._file.parent)
            replace_file(self._file, pack(self._known.model_dump(), self._sides | rows))
