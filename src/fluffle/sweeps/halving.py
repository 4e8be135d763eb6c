"""Successive halving: try many settings briefly and continue with the best (Jamieson and
Talwalkar, arXiv 1502.07943).

A rung is a limit for runs, in versions or in seconds. All settings run to the first rung. The best
settings continue to the next rung: the number of settings is divided by ``factor``, and rounded up.
The limit of the next rung is ``factor`` times as large. The rungs continue up to the experiment's
own limit. Settings are ranked by their mean score on validation examples over the same seeds. If
two settings have the same score, the one that comes first in the plan is ranked higher.

``halving.json`` in the sweep's folder contains the scores of each completed rung. All processes
that work on the sweep decide from this file, so their decisions are the same::

    {"11": {"quorum=3,seed=42": 0.81, "quorum=5,seed=42": null, …}, "33": {…}}
"""

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Literal, NamedTuple

from filelock import FileLock

from fluffle.base.durable_files import replace_file
from fluffle.schemas import Experiment, UserError
from fluffle.sweeps.planned_run import PlannedRun
from fluffle.sweeps.validation_scores import check_one_metric, check_validates, score

SCORES = "halving.json"
_MINUTE_S = 60.0

#: Each run's score on validation examples, by its folder; None if the run failed.
Scores = dict[str, float | None]


@dataclass(frozen=True)
class Halving:
    """Successive halving, which stops the worse settings of a sweep early.

    At first, all settings run up to the same short limit. Then the best settings run up to a longer
    limit, and so on, until some settings reach the experiment's own limit.

    Args:
        first: The approximate first limit, in versions or seconds.
        factor: With 3, the best third of the settings continues to a limit that is about three
            times as large.
        by: "versions", or "seconds" of the run's clock. If the quorum or the strategy differs
            between settings, seconds are fairer, because a version does not always need the same
            number of updates.

    Raises:
        UserError: If ``first`` is not above 0, or ``factor`` is not a whole number of at least 2.

    Example:
        Of nine settings, all run to version 12, three to version 34, and one to version 100:

        >>> import fluffle as fl
        >>> fl.Halving(10).rungs(100, settings=9)
        [(12, 9), (34, 3), (100, 1)]
    """

    first: float
    factor: int = 3
    by: Literal["versions", "seconds"] = "versions"

    def __post_init__(self) -> None:
        """Raises: UserError if a value is not valid."""
        if self.by not in ("versions", "seconds"):
            raise UserError(
                f"halving: the argument by= must be 'versions' or 'seconds', not {self.by!r}"
            )
        if not (math.isfinite(self.first) and self.first > 0):
            raise UserError(f"The first limit of a halving must be above 0, not {self.first:g}.")
        if self.by == "versions" and self.first != int(self.first):
            raise UserError(
                "The first limit of a halving must be a whole number of versions, not "
                f"{self.first:g}."
            )  # fmt: skip
        if self.factor != int(self.factor) or self.factor < 2:
            raise UserError(
                "The factor of a halving must be a whole number and at least 2, not "
                f"{self.factor:g}."
            )

    def rungs(self, full: float, settings: int) -> list[tuple[float, int]]:
        """Returns the rungs of a sweep as pairs: the limit at which settings are compared, and how
        many settings reach it. If only one setting remains, it skips to the last rung.

        full: the experiment's own limit, in versions or seconds.
        """
        steps = 0
        while full / self.factor ** (steps + 1) >= self.first:
            steps += 1
        found: list[tuple[float, int]] = []
        for step in range(steps, -1, -1):
            limit = full / self.factor**step
            if settings > 1 or step == 0:
                found.append((math.ceil(limit) if self.by == "versions" else limit, settings))
                settings = -(-settings // self.factor)
        return found

    def full(self, experiment: Experiment) -> float | None:
        """Returns the experiment's own limit, in versions or seconds; None if it has none."""
        if self.by == "versions":
            return experiment.experiment.versions
        minutes = experiment.experiment.max_minutes
        return None if minutes is None else minutes * _MINUTE_S

    def limited(self, experiment: Experiment, limit: float) -> Experiment:
        """Returns a copy of the experiment that ends at this limit."""
        versions = {"versions": int(limit)}
        minutes = {"max_minutes": limit / _MINUTE_S}
        shorter = versions if self.by == "versions" else minutes
        table = experiment.experiment.model_copy(update=shorter)
        return experiment.model_copy(update={"experiment": table})

    def check(self, cells: Sequence[PlannedRun], clock: str) -> None:
        """Raises: UserError if halving cannot choose among these runs."""
        from fluffle.simulation.virtual_run import takes_time

        key = "experiment.versions" if self.by == "versions" else "experiment.max_minutes"
        limits = {self.full(cell.resolved.experiment) for cell in cells}
        if len(limits) > 1:
            raise UserError(f"Halving needs the same {key} for all settings.")
        check_one_metric(cells)
        (full,) = limits
        if full is None:
            raise UserError(
                "If the first limit of a halving is in seconds, set experiment.max_minutes."
            )
        settings = len(by_setting(cells))
        if settings < 2:
            raise UserError(
                "Halving compares settings, but this sweep has only one setting. Add settings or "
                "remove the halving."
            )
        if full / self.factor < self.first:
            raise UserError(
                f"With the first limit {self.said(self.first)} and the factor {self.factor}, "
                f"the second limit would be above {key} ({self.said(full)}), so no setting would "
                f"stop early. Choose a smaller first limit or a larger {key}."
            )
        for cell in cells:
            experiment = cell.resolved.experiment
            check_validates(experiment, "halving")
            if self.by == "seconds" and clock == "virtual" and not takes_time(experiment):
                raise UserError(
                    "Halving by seconds is not possible, because training takes no virtual time "
                    "in this experiment. Describe the speed of devices in [devices], or give the "
                    "first limit in versions, not in seconds."
                )

    def said(self, limit: float) -> str:
        """Returns a limit as text: 10 versions, 60 s."""
        if self.by == "seconds":
            return f"{limit:g} s"
        return "1 version" if limit == 1 else f"{limit:g} versions"


class HalvingStage(NamedTuple):
    """How far a sweep is. Without halving, all runs are in the present rung."""

    #: The number of runs in completed rungs.
    behind: int
    #: The runs of the present rung.
    here: list[PlannedRun]
    #: The number of runs that may follow.
    ahead: int


class HalvingProgress:
    """The progress of a sweep with halving: its rungs, scores, and the settings that continue."""

    def __init__(self, folder: Path, cells: Sequence[PlannedRun], halving: Halving) -> None:
        self._folder = folder
        self._halving = halving
        self._settings = list(by_setting(cells).values())
        full = halving.full(cells[0].resolved.experiment)
        assert full is not None  # Halving.check
        self._rungs = halving.rungs(full, len(self._settings))

    def climb(
        self, work: Callable[[Sequence[PlannedRun]], bool], decided: Callable[[], None]
    ) -> None:
        """Run all settings up to the first rung, then the best ones up to the next, and so on.

        work: a function that does these runs, and returns whether all of them have ended.
        decided: a function that is called when a rung has all its scores.
        Raises: UserError if a run measured nothing on validation examples.
        """
        for limit, alive in self._walk():
            if missing := self._missing(limit, alive):
                if not work(missing):
                    return
                self._record(limit, missing)
                decided()

    def stage(self) -> HalvingStage:
        """Returns how far the halving is."""
        walked = list(self._walk())
        limit, alive = walked[-1]
        behind = sum(len(cells) for _, there in walked[:-1] for cells in there)
        seeds = len(self._settings[0])
        ahead = seeds * sum(count for _, count in self._rungs[len(walked) :]) if alive else 0
        here = [self._limited(cell, limit) for cells in alive for cell in cells]
        return HalvingStage(behind, here, ahead)

    def news(self) -> list[str]:
        """Returns a line for each completed rung: which settings continue, and which stopped."""
        found = []
        for (limit, before), (_, after) in pairwise(self._walk()):
            left = [
                f"{cells[0].label} ({_number(self._mean(cells, limit))})"
                for cells in before
                if cells not in after
            ]
            found.append(
                f"After {self._halving.said(limit)}, the sweep continues with the {len(after)} of "
                f"{len(before)} settings that are best on validation examples. The sweep stopped "
                f"these settings: {'; '.join(left)}"
            )
        return found

    def forget_failed(self) -> None:
        """Forget the scores of failed runs, so that these runs are tried again."""
        stored = self._stored()
        kept: dict[str, Scores] = {
            limit: {folder: score for folder, score in scores.items() if score is not None}
            for limit, scores in stored.items()
        }
        if kept != stored:
            self._write(kept)

    def _limited(self, cell: PlannedRun, limit: float) -> PlannedRun:
        """Returns a copy of a run that ends at ``limit``, a rung of the halving."""
        experiment = self._halving.limited(cell.resolved.experiment, limit)
        return replace(cell, resolved=replace(cell.resolved, experiment=experiment))

    def _walk(self) -> Iterator[tuple[float, list[list[PlannedRun]]]]:
        """Yields each rung with its settings, up to the first rung that has no scores yet."""
        alive = self._settings
        for rung, (limit, _) in enumerate(self._rungs):
            yield limit, alive
            if rung + 1 == len(self._rungs) or self._missing(limit, alive):
                return
            alive = self._best(alive, limit, self._rungs[rung + 1][1])

    def _missing(self, limit: float, alive: list[list[PlannedRun]]) -> list[PlannedRun]:
        known = self._scores(limit)
        missing = [cell for cells in alive for cell in cells if cell.folder not in known]
        return [self._limited(cell, limit) for cell in missing]

    def _scores(self, limit: float) -> Scores:
        return dict(self._stored().get(f"{limit:g}", {}))

    def _best(
        self, alive: list[list[PlannedRun]], limit: float, count: int
    ) -> list[list[PlannedRun]]:
        means = [self._mean(cells, limit) for cells in alive]
        ranked = sorted(range(len(alive)), key=lambda i: (-means[i], i))[:count]
        return [alive[i] for i in sorted(ranked) if means[i] > -math.inf]

    def _mean(self, cells: Sequence[PlannedRun], limit: float) -> float:
        known = self._scores(limit)
        found = [known[cell.folder] for cell in cells]
        numbers = [value for value in found if value is not None]
        return math.fsum(numbers) / len(found) if len(numbers) == len(found) else -math.inf

    def _record(self, limit: float, cells: Sequence[PlannedRun]) -> None:
        """Store the scores of a completed rung, before any run continues.

        Other processes of this sweep store the same scores.
        """
        with FileLock(self._folder / f".{SCORES}.lock"):
            stored = self._stored()
            known = self._scores(limit)
            for cell in cells:
                if cell.folder not in known:
                    known[cell.folder] = score(self._folder / cell.folder)
            self._write({**stored, f"{limit:g}": known})

    def _stored(self) -> dict[str, Scores]:
        with suppress(OSError):
            return dict(json.loads((self._folder / SCORES).read_text(encoding="utf-8")))
        return {}

    def _write(self, scores: Mapping[str, Scores]) -> None:
        text = json.dumps(scores, indent=1) + "\n"
        replace_file(self._folder / SCORES, text, durable=False)


def by_setting(cells: Sequence[PlannedRun]) -> dict[str, list[PlannedRun]]:
    """Returns the runs of each setting, one for each seed and fold."""
    found: dict[str, list[PlannedRun]] = {}
    for cell in cells:
        found.setdefault(json.dumps(cell.compared, sort_keys=True), []).append(cell)
    return found


def _number(mean: float) -> str:
    return "failed" if mean == -math.inf else f"{mean:.4g}"
