"""Turns PyTorch's training mode off if an ``ArrayTask`` forgets ``model.eval()`` in ``evaluate``.

In training mode, dropout and batch normalisation give other metrics than the saved model has. But
an evaluation may need that mode: to fine-tune, to measure statistics anew, or for other outputs.
This shows only after the model's call, so such an evaluation is repeated with less correction.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from fluffle.base.global_random import has_torch
from fluffle.base.logs import WarnOnce
from fluffle.schemas import UserError
from fluffle.worker.engines.arrays.torch_call_tracer import Calls, CallTracer

_log = logging.getLogger(__name__)

Metrics = dict[str, float]


class EvaluationMode:
    """Runs the evaluations of one task. All threads share this object."""

    def __init__(self, corrects: bool, may_vary: bool = False) -> None:
        """may_vary: whether later evaluations may call other models than the first one."""
        self._watches = corrects
        self._may_vary = may_vary
        #: The calls that the last evaluation needed corrected.
        self._calls: Calls = "without gradients"
        self._warn = WarnOnce(_log, in_scripts=True)

    def evaluated(self, evaluate: Callable[[], Metrics], has_statistics: bool) -> Metrics:
        """Returns the metrics of ``evaluate``, which may be called again.

        has_statistics: whether the weights include running statistics.
        """
        if not (self._watches and has_torch()):
            return evaluate()
        watch = CallTracer(self._calls, has_statistics)
        try:
            metrics = watch.run(evaluate)
            if (calls := _calls_after(watch)) != watch.calls:
                watch = CallTracer(calls, has_statistics)
                metrics = watch.run(evaluate)
        except UserError:
            if not watch.has_corrected:
                raise
            watch = CallTracer("none", has_statistics)
            metrics = watch.run(evaluate)
        self._calls = watch.calls
        self._watches = self._may_vary or not watch.is_careful()
        self._report(watch)
        return metrics

    def _report(self, watch: CallTracer) -> None:
        if watch.has_corrected:
            self._warn(
                "evaluate() does not call model.eval(), so Fluffle turns training mode off. Call "
                "model.eval() in evaluate(), or model.train() if you want training mode."
            )
        if layers := watch.layers_in_training():
            self._warn(
                f"evaluate() runs {' and '.join(layers)} in training mode, so its metrics are not "
                "those of the saved model. Call model.eval() in evaluate(). If you want this, set "
                "corrects_mode = False in the task."
            )


def _calls_after(watch: CallTracer) -> Calls:
    """Returns the calls that should have been corrected in this evaluation."""
    if watch.calls == "none" or watch.measures_statistics:
        return "none"
    if watch.uses_gradients:
        return "without gradients"
    return "all" if watch.has_gradients else watch.calls
