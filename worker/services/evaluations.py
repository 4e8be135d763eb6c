"""Measures a version, and makes the message with the result."""

import logging
import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from fluffle.schemas import Evaluation, GlobalModel
from fluffle.schemas.messages import VALIDATION
from fluffle.worker.services.turn_answers import defined_metrics, sanitise_metrics
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.training.interface import LocalTrainer, Scope, StateOf

_log = logging.getLogger(__name__)

#: Metrics that are not finite if a version has diverged.
_LOSSES = ("loss", f"{VALIDATION}loss")


def evaluate_version(
    model: GlobalModel, trainer: LocalTrainer, state_of: StateOf
) -> tuple[dict[str, float], int]:
    """Returns the metrics of a version, and the number of examples.

    state_of: returns a client's state, which an ``ArrayTask`` may use.
    """
    scope = Scope(model.version, model.wants_test, state_of=state_of)
    with users_code(load_task(model.plan)):
        return trainer.evaluate(model.tensors, scope)


def evaluation_of(
    model: GlobalModel, worker: str, metrics: Mapping[str, Any], examples: int, seconds: float = 0.0
) -> Evaluation:
    """Returns the message with the result of an evaluation. Metrics that are not finite are left
    out, and the log names them. Raises: UserError in the same cases as ``sanitise_metrics``.
    """
    found = sanitise_metrics(metrics)
    finite = defined_metrics(found)
    if left_out := sorted(found.keys() - finite.keys()):
        _say_left_out(model.run, ", ".join(left_out))
    return Evaluation(
        run=model.run,
        version=model.version,
        worker=worker,
        metrics=finite,
        examples=examples,
        seconds=seconds,
        diverged=None if all(math.isfinite(found.get(name, 0.0)) for name in _LOSSES) else True,
    )


@lru_cache(maxsize=64)
def _say_left_out(run: str, names: str) -> None:
    """Logs once for each run: the AUC of examples with one class is missing in every version."""
    _log.info(f"evaluations leave out these metrics while they are not finite: {names}")
