"""Watches the values that the user's classes read, from the launch of a run to its end."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from fluffle.schemas import Plan, UserError

if TYPE_CHECKING:
    from fluffle.aggregator.run_context import RunContext
    from fluffle.worker.tasks.surroundings.snapshot import Snapshot


class SurroundingsWatch:
    """Tells the values that the user has chosen from those that the run changes itself."""

    def __init__(self) -> None:
        self._last: Snapshot | None = None

    def begin(self, run: RunContext) -> None:
        """Call this before any method of the task. Raises: UserError if it cannot be made."""
        from fluffle.aggregator.ledger.provenance import named_classes
        from fluffle.plugins.user_code import find_local_class, is_custom
        from fluffle.worker.tasks.registry import load_task
        from fluffle.worker.tasks.surroundings.snapshot import Snapshot

        task, kinds = None, []
        if is_custom(run.experiment.task.name):
            task = load_task(Plan.of(run.experiment, "delta", code=run.code))
            kinds.append(type(task))
        for name in named_classes(run.experiment):
            with suppress(UserError):  # another process has defined the class
                kinds += filter(None, [find_local_class(name, "class")])
        self._last = Snapshot([*dict.fromkeys(kinds)], task) if kinds else None

    def added_to(self, run: RunContext) -> RunContext:
        """Returns the run with these values. Call this after the checks have read the data."""
        if self._last is None:
            return run
        self._last = self._last.again()
        found = self._last.surroundings()
        trial = run.trial
        if trial is not None and not found.fix_weights:
            trial = trial.model_copy(update={"first_weights": None})
        return replace(run, surroundings=found, trial=trial)

    def close(self) -> None:
        """Note what the run has changed, for later runs of this process."""
        if self._last is not None:
            self._last.again()
