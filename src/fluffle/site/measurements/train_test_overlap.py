"""Notices when a site would measure examples on which it has trained in the same run.

During a run, a file at the site has a salted hash for each example. Each reading of the data
replaces it, so a deleted example leaves nothing. After the run, the file has only the finding and
hashes of all held-out examples together.

The file is in ``.models-trained``, and never leaves the site. An example is recognised by its
group, or else by its inputs, so an item with different transforms in training and testing is not.
The check reads a PyTorch ``Dataset`` once more at each start.
"""

import hashlib
import logging
import secrets
from collections.abc import Callable
from pathlib import Path

import numpy as np
from pydantic import BaseModel, Field

from fluffle.base.durable_files import make_folders, replace_file
from fluffle.base.errors import describe
from fluffle.base.output_files import explain_os_errors
from fluffle.site.training_process.process import ChildLost, TaskFailed
from fluffle.site.training_process.protocol import Marks, RowMarks

_log = logging.getLogger(__name__)

#: So many more equal rows than expected may be chance.
_BY_CHANCE = 10
_UNKNOWN = (
    "the held-out examples have changed during this run, and the site cannot tell whether it has "
    "trained on them"
)


class SeenExamples(BaseModel):
    """What a site knows about its examples in one run."""

    salt: str = Field(default_factory=lambda: secrets.token_hex(16))
    #: The hashes of the examples on which it has trained, and of the other held-out examples.
    trained: list[int] = []
    untouched: list[int] = []
    #: One hash of all held-out examples; "" before the first reading.
    held_out: str = ""
    #: The number of training examples, and one hash of the held-out targets in order. Both stay
    #: when a site only corrects a unit.
    targets: str = ""
    #: Why results on them do not count, or "".
    finding: str = ""

    def after(self, marks: RowMarks, has_kept_sides: bool) -> SeenExamples:
        """Returns the memory of a site that now has these examples.

        has_kept_sides: whether that is known even if no example is recognised.
        """
        training, test, are_groups = marks.training, marks.test, marks.are_groups
        trained = np.array(self.trained, np.uint64)
        if are_groups:
            is_used = np.isin(test, np.union1d(trained, training))
        elif marks.has_old_sides:
            is_used = _copies(training, test)
        else:
            # An equal row that was held out before, or that has not left, is another patient's.
            has_left = _counts(test, training) < _counts(test, trained)
            is_new = ~np.isin(test, np.array(self.untouched, np.uint64))
            is_used = (has_left & is_new) | _copies(training, test)
        held_out = hashlib.sha256(np.sort(test).tobytes()).hexdigest()
        # A task that scales by its own means changes all rows when one is deleted.
        is_recognised = np.isin(trained, np.union1d(training, test)).any()
        is_lost = bool(self.held_out) and not (is_recognised or has_kept_sides)
        finding = ""
        if is_used.any():
            finding = (
                f"in this run, the site has trained on {is_used.sum():,} of its {len(test):,} "
                f"held-out examples{', or on others of their groups' if are_groups else ''}"
            )
        elif held_out == self.held_out or (has_kept_sides and not is_recognised):
            finding = self.finding
        elif is_lost or self.finding == _UNKNOWN:
            finding = _UNKNOWN
        return SeenExamples(
            salt=self.salt,
            trained=np.sort(np.concatenate([training, test[is_used]])).tolist(),
            untouched=np.unique(test[~is_used]).tolist(),
            held_out=held_out,
            finding=finding,
        )


def _counts(marks: Marks, among: Marks) -> np.ndarray:
    ordered = np.sort(among)
    return np.searchsorted(ordered, marks, "right") - np.searchsorted(ordered, marks, "left")


def _copies(training: Marks, test: Marks) -> np.ndarray:
    """Returns the held-out rows that equal a training row, if these are far more frequent than
    equal rows within the training examples.
    """
    has_twin = np.isin(test, training)
    expected = len(test) * (_counts(training, training) > 1).sum() / max(1, len(training))
    return np.asarray(has_twin & (has_twin.sum() > 2 * expected + _BY_CHANCE))


class OverlapDetector:
    """Keeps a site's ``SeenExamples`` of each run."""

    def __init__(self, folder: Path | None) -> None:
        """folder: None if the site keeps nothing across restarts."""
        self._folder = folder
        #: Why results on the examples that were read last do not count, or "".
        self.finding = ""

    def check(self, run_id: str, marks_with: Callable[[str], RowMarks]) -> RowMarks | None:
        """Call this whenever the task has read its data, before it trains.

        marks_with: returns the marks of the examples with this salt. This method returns them,
        too, or None if the task cannot list its examples.
        """
        self.forget_examples(but=run_id)
        self.finding = ""
        memory, marks = self._compare(run_id, marks_with)
        if marks is not None:
            self._store(run_id, memory)
            self.finding = memory.finding
        return marks

    def finding_in(self, run_id: str, marks_with: Callable[[str], RowMarks]) -> str:
        """Returns what ``check`` would find. It changes nothing for any run."""
        memory, marks = self._compare(run_id, marks_with)
        return memory.finding if marks else ""

    def _compare(
        self, run_id: str, marks_with: Callable[[str], RowMarks]
    ) -> tuple[SeenExamples, RowMarks | None]:
        memory = self.seen_in(run_id)
        try:
            marks = marks_with(memory.salt)
        except ChildLost:
            raise
        except TaskFailed as error:  # an ArrayTask need not have these methods
            _log.info(f"held-out and training examples are not compared: {describe(error)}")
            return memory, None
        targets = f"{len(marks.training)} {marks.targets}"
        has_kept_sides = marks.is_stable or marks.has_old_sides or targets == memory.targets
        memory = memory.after(marks, has_kept_sides)
        memory.targets = targets
        if memory.finding:
            _log.warning(
                f"{memory.finding}. So its results are not shared, and get no verdict. In the next "
                "run, read the table with group= and divide it with split()."
            )
        return memory, marks

    def forget_examples(self, but: str | None = None) -> None:
        """Delete the hashes of single examples, except those of this run."""
        for file in self._folder.glob("*.json") if self._folder else ():
            if file.stem != but and (memory := self.seen_in(file.stem)).trained:
                self._store(file.stem, memory.model_copy(update={"trained": [], "untouched": []}))

    def seen_in(self, run_id: str) -> SeenExamples:
        """Returns what the site has stored about this run."""
        if self._folder is None:
            return SeenExamples()
        try:
            return SeenExamples.model_validate_json((self._folder / f"{run_id}.json").read_bytes())
        except FileNotFoundError:
            return SeenExamples()
        except OSError, ValueError:
            return SeenExamples(held_out="damaged")

    def _store(self, run_id: str, memory: SeenExamples) -> None:
        if self._folder is not None:
            with explain_os_errors(f"write to {self._folder}"):
                make_folders(self._folder)
                replace_file(self._folder / f"{run_id}.json", memory.model_dump_json())
