"""Names a training that has changed no weight, on any engine."""

import logging
from functools import lru_cache
from itertools import chain

import numpy as np

from fluffle.schemas.messages import RunStamp
from fluffle.schemas.rows import row_of
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.training.interface import TrainingResult

_log = logging.getLogger(__name__)
#: A training almost always changes one of a tensor's first values, so these are compared first.
_FIRST_VALUES = 16


def why_unchanged(step: TrainClient, trained: TrainingResult) -> str | None:
    """Returns the likely cause if the trainable weights equal their base."""
    base = step.base
    names = [name for name in trained.tensors if name.startswith("trainable/") and name in base]
    if not names:
        return None
    pairs = ((trained.tensors[name], base[name]) for name in names)
    first = slice(_FIRST_VALUES)
    starts = ((trained.tensors[name].flat[first], base[name].flat[first]) for name in names)
    row = row_of(trained.tensors)
    if row.square if row else not all(np.array_equal(*pair) for pair in chain(starts, pairs)):
        return None
    if trained.extra and not step.model.plan.asks:  # a user's method may send only its extras
        return None
    schedule = step.model.plan.training.version_schedule
    if schedule and schedule.at(step.base_version) == 0:
        # A warm-up goes on, and a list or a function as learning_rate states each rate.
        has_ended = schedule.kind != "listed" and schedule.at(step.base_version + 1) == 0
        return "training.version_schedule has reached the rate 0." if has_ended else None
    if all(base[name].itemsize < 4 for name in names):
        return f"{base[names[0]].dtype} may round the steps away. Keep the weights in float32."
    return "its gradients are 0, its steps were skipped, or its learning rate is too small."


def warn_if_unchanged(step: TrainClient, cause: str | None) -> None:
    """Log a result of ``why_unchanged`` once for each run. The user must see this process's log."""
    if cause:
        _warn_once(step.assignment.run, cause)


@lru_cache(maxsize=64)
def _warn_once(run: RunStamp, cause: str) -> None:
    _log.warning("a client's training has changed no weight: %s", cause)
