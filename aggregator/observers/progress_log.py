"""Logs the progress of a run: new versions, with at most one line per second.

Commands with a live display turn this logger off.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from fluffle.aggregator.coordinator.effects import Effect, Finish, MakeVersion
from fluffle.aggregator.ledger.facts.result import earlier_result
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.strategies.base import State
from fluffle.aggregator.strategies.evaluation_score import decision_metrics
from fluffle.aggregator.strategies.methods.balanced.strategy import memory_note
from fluffle.schemas.metrics.criterion import criterion_of, metric_text

if TYPE_CHECKING:
    from fluffle.aggregator.coordinator.coordinator import Coordinator

log = logging.getLogger(__name__)
_EVERY_S = 1.0


class ProgressLog(Observer):
    """Logs the beginning of the run, each version, and the end."""

    def __init__(
        self, coordinator: Coordinator, ledger: LedgerReader, clock: Callable[[], float]
    ) -> None:
        """clock: returns the run's present time, as the coordinator gets it."""
        self._coordinator = coordinator
        self._ledger = ledger
        self._clock = clock
        self._last = clock() - _EVERY_S
        self._left_out = 0
        self._has_logged_lead = False

    def tick(self) -> None:
        """Log once that this aggregator leads the run. On a slow broker, an aggregator may wait for
        a minute until it leads.
        """
        if not self._has_logged_lead:
            self._has_logged_lead = True
            log.info(f"this aggregator leads run {self._coordinator.run.run_id}")

    def after(self, effect: Effect) -> None:
        """Log a new version, or the end of the run."""
        if isinstance(effect, Finish):
            elapsed_s = self._coordinator.elapsed_s(self._clock())
            at = f"version {self._coordinator.version} after {elapsed_s:.1f} s"
            result = earlier_result(self._ledger)
            figures = self._counted() if result is None else f"the result is version {result[0]}"
            log.info(f"{effect.status} at {at}; {figures}; {effect.detail}")
        elif isinstance(effect, MakeVersion):
            if effect.version == 0:
                self._say_memory(effect.state)
            now = self._clock()
            left_out = self._left_out
            self._left_out += 1
            if now - self._last >= _EVERY_S:
                versions = "version that is" if left_out == 1 else "versions that are"
                more = f" (after {left_out} {versions} not listed)" if left_out else ""
                how = f"closed by {effect.closed_by}; {self._counted()}"
                log.info(f"version {effect.version}{more}, {how}")
                self._last = now
                self._left_out = 0

    def _say_memory(self, state: State) -> None:
        strategy, _, _ = self._coordinator.plugins
        if note := memory_note(strategy, state):
            # This module's logger is off beside a live display, but this line must show.
            logging.getLogger("fluffle.aggregator.strategies").info(note)

    def _counted(self) -> str:
        """Returns the number of counted updates, and the newest value of the deciding metric."""
        counted = f"{self._coordinator.updates} updates counted"
        if (evaluated := self._coordinator.evaluations.newest) is None:
            return counted
        part = "test" if evaluated.has_test else "validation"
        metrics = evaluated.metrics if evaluated.has_test else decision_metrics(evaluated.metrics)
        criterion = criterion_of(self._coordinator.experiment.experiment.best_by, metrics)
        for name in (*criterion.names, "accuracy", "loss"):
            if name in metrics:
                measured = f"{part} {name} {metric_text(name, metrics[name])}"
                return f"{counted}; {measured} at version {evaluated.version}"
        return counted
