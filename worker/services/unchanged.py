"""Names a training that has changed no weight, on any engine."""

from __future__ import annotations

import logging
from functools import lru_cache

import numpy as np

from fluffle.worker.services.turn import Train
from fluffle.worker.training.interface import TrainingResult

_log = logging.getLogger(__name__)
#: A training almost always changes one of a tensor's first values, so these are compared first.
_FIRST_VALUES = 16


def warn_if_unchanged(step: Train, trained: TrainingResult) -> None:
    """Log a warning, once for each run and cause, if the trainable weights equal their base."""
    base = step.base
    names = [name for name in trained.tensors if name.startswith("trainable/") and name in base]
    if not names:
        return
    for end in (_FIRST_VALUES, None):
        for name in names:
            if not np.array_equal(trained.tensors[name].flat[:end], base[name].flat[:end]):
                return
    if trained.extra and not step.model.plan.asks:  # a user's method may send only its extras
        return
    schedule = step.model.plan.training.version_schedule
    if schedule and schedule.at(step.base_version) == 0:
        cause = "training.version_schedule has reached the rate 0. Raise its over or its floor."
    elif all(base[name].itemsize < 4 for name in names):
        cause = f"{base[names[0]].dtype} may round the steps away. Keep the weights in float32."
    else:
        cause = "its gradients are 0, its steps were skipped, or its learning rate is too small."
    _warn_once(step.assignment.run, cause)


@lru_cache(maxsize=64)
def _warn_once(run: str, cause: str) -> None:
    _log.warning("a client's training has changed no weight: %s", cause)
