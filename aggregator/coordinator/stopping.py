"""Decides whether an evaluation ends the run (early stopping).

If an evaluation has validation metrics, such as ``validation_accuracy``, these metrics decide when
the run ends. The test metrics are only reported.

An evaluation is better if its accuracy is higher. Without an accuracy, a lower loss is better.
``patience`` works as in Keras's ``EarlyStopping``, and counts the evaluations since the result
last improved by more than ``min_delta``. Each version counts once, so a repeated evaluation or a
second evaluator changes nothing. If the yardstick changes, for example because another site begins
to share its metrics, earlier results no longer count.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from fluffle.aggregator.strategies.scores import decisive, score_of
from fluffle.base.saved import saved
from fluffle.schemas import Evaluation
from fluffle.schemas.experiment import ExperimentTable
from fluffle.schemas.site_metrics import is_mean


class Stopping:
    """Decides whether an evaluation ends the run. The object receives evaluations in the order of
    their arrival.
    """

    SAVED = saved("yardstick", "_newest", "_best", "_waited")

    def __init__(
        self,
        table: ExperimentTable,
        before: Iterable[tuple[int, Mapping[str, float]]] = (),
        yardstick: str = "",
    ) -> None:
        """``before``: the version and metrics of each earlier evaluation, in order.
        ``yardstick``: that of these evaluations.
        """
        self._table = table
        self.yardstick = yardstick
        self._newest = -1
        self._best: float | None = None
        self._waited = 0
        for version, metrics in before:
            self.reason(version, metrics)

    def measure_with(self, yardstick: str) -> None:
        """Set the yardstick of the next evaluation. If it is new, forget the earlier results."""
        if self.yardstick not in ("", yardstick):
            self._newest = -1
            self._best = None
            self._waited = 0
        self.yardstick = yardstick

    def reason(self, version: int, metrics: Mapping[str, float]) -> str | None:
        """Returns the reason why this evaluation ends the run. Returns None if the run
        continues.
        """
        target = self._table.target_accuracy
        accuracy = decisive(metrics).get("accuracy", 0.0)
        prefix = "" if decisive(metrics) is metrics else "validation "
        if is_mean(self.yardstick):
            prefix = f"the sites' mean {prefix}"
        self._wait(version, metrics)
        if target is not None and accuracy >= target:
            return f"{prefix}accuracy {accuracy:.4f} was reached"
        patience = self._table.patience
        if patience is not None and self._waited >= patience and self._best is not None:
            what = "accuracy" if "accuracy" in decisive(metrics) else "loss"
            return (
                f"{prefix}{what} was not better than {abs(self._best):.4g} in {self._waited} "
                "evaluations in a row"
            )
        return None

    def decides_on_test(self, evaluation: Evaluation) -> bool:
        """Returns whether test metrics decide when the run ends. This is the case if evaluations
        can end the run, and this evaluation has no validation metrics.
        """
        decides = self._table.target_accuracy is not None or self._table.patience is not None
        return decides and decisive(evaluation.metrics) is evaluation.metrics

    def trouble(self, evaluation: Evaluation) -> str | None:
        """Returns the reason if this evaluation shows that the run has failed. Returns None if the
        run has not failed.
        """
        if evaluation.diverged:
            return (
                f"diverged at version {evaluation.version}: the loss on held-out examples is not a "
                "number. Try a smaller training.learning_rate or "
                "aggregation.server_learning_rate."
            )
        metrics = decisive(evaluation.metrics)
        # A site's policy may withhold the accuracy, and a site never makes a run fail.
        needs_accuracy = self._table.target_accuracy is not None and not is_mean(evaluation.worker)
        if needs_accuracy and "accuracy" not in metrics:
            return (
                "experiment.target_accuracy has no effect, because evaluations do not measure "
                f"accuracy, only {', '.join(sorted(evaluation.metrics)) or 'nothing'}"
            )
        return None

    def _wait(self, version: int, metrics: Mapping[str, float]) -> None:
        score = score_of(metrics)
        if version <= self._newest or score is None:
            return
        self._newest = version
        if self._best is None or score > self._best + self._table.min_delta:
            self._best = score
            self._waited = 0
        else:
            self._waited += 1
