"""Decides whether an evaluation ends the run (early stopping).

If an evaluation has validation metrics, such as ``validation_accuracy``, these metrics decide when
the run ends. The test metrics are only reported.

``best_by`` says which evaluation is better; by default a higher accuracy, or else a lower loss.
``patience`` works as in Keras's ``EarlyStopping``, and counts the evaluations since the result
last improved by more than ``min_delta``. Each version counts once, so a repeated evaluation or a
second evaluator changes nothing. If the yardstick changes, for example because another site begins
to share its metrics, earlier results no longer count. The same holds after a change of the data.
"""

from collections.abc import Iterable, Mapping

from fluffle.aggregator.strategies.evaluation_score import decision_metrics, score_of
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Evaluation
from fluffle.schemas.metrics.criterion import criterion_of, metric_text
from fluffle.schemas.metrics.site_metrics import is_mean
from fluffle.schemas.settings import ExperimentTable


class EarlyStopping:
    """Decides whether an evaluation ends the run. The object receives evaluations in the order of
    their arrival.
    """

    SAVED = saved_fields("yardstick", "_newest", "_best", "_waited")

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
            self.begin_again()
        self.yardstick = yardstick

    def begin_again(self) -> None:
        """Forget the earlier results."""
        self._newest = -1
        self._best = None
        self._waited = 0

    def reason(self, version: int, metrics: Mapping[str, float]) -> str | None:
        """Returns the reason why this evaluation ends the run. Returns None if the run
        continues.
        """
        target = self._table.target_accuracy
        accuracy = decision_metrics(metrics).get("accuracy", 0.0)
        prefix = "" if decision_metrics(metrics) is metrics else "validation "
        if is_mean(self.yardstick):
            prefix = f"the sites' mean {prefix}"
        self._wait(version, metrics)
        if target is not None and accuracy >= target:
            return f"{prefix}accuracy {metric_text('accuracy', accuracy)} was reached"
        criterion = criterion_of(self._table.best_by, decision_metrics(metrics))
        value = criterion.value_in(decision_metrics(metrics))
        if is_mean(self.yardstick) and criterion.name == "auc" and "auc" in metrics:
            prefix = "all sites' "  # it comes from their bins, and is no mean
        wanted = self._table.target_value
        if value is not None and wanted is not None and criterion.score(value - wanted) >= 0:
            return f"{prefix}{criterion.name} {metric_text(criterion.name, value)} was reached"
        patience = self._table.patience
        if patience is not None and self._waited >= patience and self._best is not None:
            best = metric_text(criterion.name, criterion.score(self._best))
            return (
                f"{prefix}{criterion.name} was not better than {best} "
                f"in {self._waited} evaluations in a row"
            )
        return None

    def has_chosen(self, newest: Evaluation | None) -> bool:
        """Returns whether the results have passed their best, or have ended the run."""
        return self._waited > 0 or bool(newest and self.reason(newest.version, newest.metrics))

    def decides_on_test(self, evaluation: Evaluation) -> bool:
        """Returns whether test metrics decide when the run ends. This is the case if evaluations
        can end the run, and this evaluation has no validation metrics.
        """
        return (
            self._table.stops_by_results
            and decision_metrics(evaluation.metrics) is evaluation.metrics
        )

    def lacks(self, evaluation: Evaluation) -> str | None:
        """Returns a warning if the evaluation lacks the metric of ``best_by``; otherwise None."""
        best_by = self._table.best_by
        if best_by is None or score_of(evaluation.metrics, best_by) is not None:
            return None
        return (
            f"version {evaluation.version} has no value for experiment.best_by = {best_by!r}, only "
            f"{', '.join(sorted(evaluation.metrics)) or 'nothing'}. Such a version is never the "
            "best one, and does not stop the run. The metric may be undefined on these examples, "
            "like an AUC of one class, or sites may not share it."
        )

    def trouble(self, evaluation: Evaluation, more_advice: str = ".") -> str | None:
        """Returns the reason if this evaluation shows that the run has failed. Returns None if the
        run has not failed. more_advice: ends the advice for a model that has diverged.
        """
        if evaluation.diverged and evaluation.version == 0:
            return (
                "the loss of version 0 on held-out examples is not a number, before any training. "
                "Look for NaN or infinity in these examples, and for 0 / 0 or log(0) in their "
                "preprocessing and in the loss."
            )
        if evaluation.diverged:
            return (
                f"diverged at version {evaluation.version}: the loss on held-out examples is not a "
                "number. If they have no NaN or infinity, try a smaller training.learning_rate"
                f"{more_advice}"
            )
        metrics = decision_metrics(evaluation.metrics)
        # A site's policy may withhold the accuracy, and a site never makes a run fail.
        needs_accuracy = self._table.target_accuracy is not None and not is_mean(evaluation.worker)
        if needs_accuracy and "accuracy" not in metrics:
            return (
                "experiment.target_accuracy cannot apply, because evaluations do not measure "
                f"accuracy, only {', '.join(sorted(evaluation.metrics)) or 'nothing'}"
            )
        return None

    def _wait(self, version: int, metrics: Mapping[str, float]) -> None:
        score = score_of(metrics, self._table.best_by)
        if version <= self._newest or score is None:
            return
        self._newest = version
        if self._best is None or score > self._best + self._table.min_delta:
            self._best = score
            self._waited = 0
        else:
            self._waited += 1
