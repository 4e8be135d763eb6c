"""Adds up the loss and the metrics of a training's or an evaluation's batches."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, SupportsFloat

import torch

from fluffle.schemas import UserError
from fluffle.worker.engines.torch.device.transfers import iter_on_host
from fluffle.worker.engines.torch.monai_support import Cumulative
from fluffle.worker.engines.torch.step.forward_and_loss import LossInputs, Objective, StepResult
from fluffle.worker.engines.torch.step.metric_kinds import ACCURACY, framework_on
from fluffle.worker.engines.torch.step.predictions import (
    Mean,
    accuracy_of,
    align_outputs,
    predictions_of,
)
from fluffle.worker.metrics.accumulator import MetricAccumulator
from fluffle.worker.metrics.kinds import is_cumulative
from fluffle.worker.metrics.predictions import Predictions
from fluffle.worker.tasks.task import positive_of
from fluffle.worker.tasks.torch.task import loading_of

_NO_TARGETS = "the metrics need targets, but the items have none. Name them with label=."


class MetricMeter:
    """Measures the loss, the task's metrics of a batch, and some metrics over all examples."""

    def __init__(self, objective: Objective, over_all: Mapping[str, Any]) -> None:
        self._objective = objective
        self._states_outputs = bool(loading_of(objective.task).outputs)
        self._cumulative = {
            n: Cumulative(n, one) for n, one in over_all.items() if is_cumulative(one)
        }
        others = {name: one for name, one in over_all.items() if name not in self._cumulative}
        self._tally = MetricAccumulator(
            others, framework_on(objective.device), positive_of(objective.task)
        )
        #: The values of each batch stay tensors, because reading one would wait for the GPU.
        self.means: dict[str, list[Mean]] = defaultdict(list)

    def add(self, size: int, result: StepResult) -> None:
        """Add a batch of this size. Raises: UserError if a metric does not fit it."""
        objective = self._objective
        self.means["loss"].append(objective.mean_loss(result, size))
        is_default = objective.task.metrics is None
        # A detector has outputs only in evaluations.
        is_asked = self._states_outputs if is_default else any(objective.metrics)
        is_needed = is_asked and not objective.model.training
        if result.outputs is None and is_needed:
            raise UserError(
                "the metrics need the model's outputs. Return (loss, outputs) in step()."
            )
        if result.outputs is None:
            return
        plain, fitted = objective.loss_inputs(result)
        if is_default and objective.resolved.outputs_kind:
            with nullcontext() if is_needed else suppress(UserError):
                self._add_accuracy(ACCURACY, fitted)
        for name, metric in objective.metrics.of_batch.items():
            if callable(metric):
                weight = size * objective.has_targets(fitted.y)
                self.means[name].append(Mean(objective.metric_of(name, plain, fitted), weight))
            else:
                self._add_accuracy(name, fitted)
        if not self._tally.is_idle:
            self._count(size, plain, fitted)
        for cumulative in self._cumulative.values():
            if plain.y is None:
                raise UserError(_NO_TARGETS)
            cumulative.add(*plain)

    def join(self, other: MetricMeter) -> None:
        """Add the batches of another meter. All metrics over all examples ``can_be_joined``."""
        for name, means in other.means.items():
            self.means[name] += means
        for name, cumulative in self._cumulative.items():
            cumulative.join(other._cumulative[name])

    def _add_accuracy(self, name: str, fitted: LossInputs) -> None:
        try:
            mean = accuracy_of(
                self._objective.resolved.outputs_kind, *fitted, self._objective.resolved.ignored
            )
        except UserError as error:
            raise UserError(f"the metric accuracy does not fit this task: {error}") from None
        self.means[name].append(mean)

    def _count(self, size: int, plain: LossInputs, fitted: LossInputs) -> None:
        def updating(name: str, update: Callable[[Any, Any], None]) -> None:
            update(*self._objective.arguments_of(f"the metric {name}", update, plain, fitted))

        if fitted.y is None and self._tally.needs_targets:
            raise UserError(_NO_TARGETS)
        with torch.no_grad():
            self._tally.add(*plain, size, partial(self._predictions, fitted), updating)

    def _predictions(self, fitted: LossInputs) -> Predictions:
        kind = self._objective.resolved.outputs_kind
        if kind is None and self._objective.metrics.names - {"auc"}:
            align_outputs(None, *fitted)  # only the AUC needs no threshold
        found = predictions_of(kind, *fitted, self._objective.resolved.ignored)
        if found.are_classes and kind:
            return found._replace(are_logits=kind != "class_probabilities")
        return found

    def values(self) -> dict[str, float]:
        """Returns the metrics by name, unless no batch counts."""
        found = {}
        for name, means in self.means.items():
            numbers = dict(iter_on_host([number for mean in means for number in mean]))
            pairs = ((numbers[i], float(numbers[i + 1])) for i in range(0, len(numbers), 2))
            # The mean of a batch without targets is NaN.
            if counted := [(value, weight) for value, weight in pairs if weight]:
                total = sum(_number(name, value) * weight for value, weight in counted)
                found[name] = total / sum(weight for _, weight in counted)
        for cumulative in self._cumulative.values() if self.means else ():
            found |= cumulative.values()
        return found | self._tally.values()


def _number(name: str, value: SupportsFloat) -> float:
    try:
        return float(value)
    except TypeError, ValueError, RuntimeError:
        raise UserError(
            f"the metric {name} must return one number: its mean over the batch. If it is no such "
            "mean, wrap it in an object with update() and compute()."
        ) from None
