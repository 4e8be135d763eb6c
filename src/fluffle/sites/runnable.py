"""Finds settings that would fail only after the sites have approved a study."""

from __future__ import annotations

from pathlib import Path

from fluffle.schemas import Plan, UserError
from fluffle.worker.tasks.arrays import ArrayTask
from fluffle.worker.tasks.registry import class_in_file


def check_runnable(plan: Plan, file: Path, kind: str) -> None:
    """Raises: UserError if no site could train the class ``kind`` of this file with this plan."""
    training = plan.training
    if training.engine == "auto":
        raise UserError("training.engine = 'auto' works only with fluffle run. Remove this key.")
    algorithms = {
        "aggregation.strategy": plan.asks,
        "training.algorithm": training.algorithm,
        "training.proximal_mu": training.proximal_mu,
    }
    for key, is_set in algorithms.items():
        if is_set and _is_array_task(file, kind):
            raise UserError(
                f"{key} changes the steps of a training, but {kind} is an ArrayTask, which makes "
                "its own steps. Change this key, or use a Keras model or a TorchTask."
            )


def _is_array_task(file: Path, kind: str) -> bool:
    try:
        return issubclass(class_in_file(f"{file}:{kind}"), ArrayTask)
    except UserError:  # an organiser need not have the task's packages
        return False
