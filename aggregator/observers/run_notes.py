"""Logs what a run waits for at its beginning and end, and which evaluations decide in it."""

import logging

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import Effect, Publish, RecordEvaluation
from fluffle.aggregator.observers.base import Observer
from fluffle.schemas import Evaluation, GlobalModel
from fluffle.schemas.metrics.site_metrics import evaluation_set_name, is_mean

_log = logging.getLogger(__name__)


class RunNotes(Observer):
    """Explains a leader's effects in the log, where a person might wonder."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._experiment = coordinator.experiment
        self._has_logged_missing_metric = self._has_logged_end = False
        #: The examples on which the newest evaluation was measured.
        self._evaluation_set = ""

    def after(self, effect: Effect) -> None:
        """See ``Observer``."""
        if isinstance(effect, Publish):
            self._log_waits(effect.model)
        elif isinstance(effect, RecordEvaluation):
            self._log_what_decides(effect.evaluation)

    def _log_waits(self, model: GlobalModel) -> None:
        if model.asks_for_weights:
            _log.info(self._awaited_weights(model))
        awaited = self._coordinator.roster.among("undecided")
        if self._coordinator.phase == "running" and awaited:
            _log.info(
                f"the first round waits for {', '.join(awaited)} to join. A run with "
                "aggregation.deadline_s begins without missing sites"
            )
        experiment = self._experiment
        has_evaluations = experiment.evaluation.every_updates and not experiment.task.is_absent
        is_evaluated = model.final and has_evaluations
        if is_evaluated and not self._has_logged_end:  # the last version is published repeatedly
            self._has_logged_end = True
            _log.info(f"version {model.version} is the last version; waiting for its evaluation")

    def _awaited_weights(self, request: GlobalModel) -> str:
        has_task = not self._experiment.task.is_absent
        initial = "start the aggregator with --initial FILE"
        if why := self._coordinator.rules.why_not_from_sites:
            remedy = f"Start an evaluator, or {initial}" if has_task else f"So {initial}"
            return f"waiting for version 0, which no site may make, because {why}. {remedy}"
        if has_task and not request.attempt:
            return "waiting for an evaluator to make the weights of version 0, or else for a site"
        return (
            "waiting for the first site to send the weights of version 0. Sites with a policy "
            f"send none: for them, start an evaluator, or {initial}"
        )

    def _log_what_decides(self, evaluation: Evaluation) -> None:
        stopping = self._coordinator.evaluations.stopping
        if not self._has_logged_missing_metric and (lack := stopping.lacks(evaluation)):
            self._has_logged_missing_metric = True
            _log.warning("%s", lack)
        name = evaluation_set_name(evaluation.worker)
        if name == self._evaluation_set:
            return
        self._evaluation_set = name
        if is_mean(name):
            _log.info(
                f"from version {evaluation.version} on, the best version and early stopping follow "
                "the mean of the sites that now share their metrics"
            )
            if self._experiment.experiment.target_accuracy and "accuracy" not in evaluation.metrics:
                _log.warning("experiment.target_accuracy has no effect: sites share no accuracy")
        elif stopping.decides_on_test(evaluation):
            _log.warning(
                "target_accuracy and patience use the test examples in this run. To use separate "
                "examples, set task.validation, or add a method validation() to the task. In an "
                "ArrayTask, return validation_accuracy or validation_loss from evaluate() instead."
            )
