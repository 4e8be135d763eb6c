"""The confusion matrix of a run's version, on the test examples."""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.results.export import CONFUSION, has_test_examples
from fluffle.results.model_loading import last_stage
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.metrics.confusion import ConfusionCounter
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.training.model_trainer import ModelTrainer


def stored_counts(folder: Path, version: int) -> NDArray[Any] | None:
    """Returns the matrix that the run has saved for its report, if it is that of this version."""
    with suppress(OSError, ValueError, KeyError, TypeError):  # it can be counted again
        found = json.loads((folder / CONFUSION).read_text(encoding="utf-8"))
        if found["version"] == version:
            return np.array(found["counts"], np.int64)
    return None


def measured_counts(folder: Path, plan: Plan, weights: Tensors) -> NDArray[Any]:
    """Call this inside ``plan_of_run``. Raises: UserError with the reason why there is none."""
    task = load_task(plan)
    trainer = make_trainer(plan)
    if not isinstance(trainer, ModelTrainer):
        raise UserError("an ArrayTask shows Fluffle no outputs")
    if not has_test_examples(task, last_stage(folder).data.parts.get("test()")):
        raise UserError("test() does not return the run's examples. Name them in fl.load's data=")
    counter = ConfusionCounter()
    with users_code(task):
        whole = trainer._checked(trainer._whole_of(weights))
        try:
            trainer._collect(whole, counter)
        except UserError as error:
            cause = str(error).rstrip(".")
            raise UserError(
                f"{cause}. To count the predictions yourself, use run.model."
            ) from error
    if counter.counts is None:
        raise UserError("the evaluation has no outputs of the model")
    return counter.counts
