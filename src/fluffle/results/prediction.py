"""Applies a run's model to a table that is not yet encoded, or to texts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fluffle.plugins.user_code import HERE
from fluffle.results.model import (
    Places,
    encoding_of_run,
    engine_of_run,
    last_stage,
    run_model,
    task_of,
)
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.worker.files.encoding_request import plain_encoding
from fluffle.worker.files.inputs import read_inputs
from fluffle.worker.language.inference import classified, generated
from fluffle.worker.language.task import LanguageTask
from fluffle.worker.tasks.registry import load_task, trying


def predictions(folder: Path, plan: Plan, places: Places, weights: Tensors, table: Any) -> Any:
    """Returns the outputs for a table. Call it inside ``plan_of_run``. Raises: UserError."""
    # Only keras_task's model is known to need no code, because that task has no ``preprocess``.
    task = task_of(plan) if plan.task.name == f"{HERE}:KerasTask" else load_task(plan)
    if isinstance(task, LanguageTask):
        if not task.material.classes:
            raise UserError("this model continues texts, and has no classes. Use run.generate.")
        model = run_model(folder, plan, places, weights)
        return trying(task, lambda: classified(model, task.material, table))
    encoding = encoding_of_run(folder, plan, task)
    facts = last_stage(folder).data.of_model
    if encoding is None and facts is not None and facts.are_as_read:
        encoding = plain_encoding(facts.columns)
    if encoding is None:
        raise UserError(
            f"{folder} does not show how a table becomes the model's inputs. For this, dataset() "
            "must return the examples of a reader such as read_csv, or of their split(), without "
            "a change. Prepare the inputs yourself, and pass them to run.model."
        )
    x = read_inputs(table, like=encoding)
    engine = engine_of_run(folder, plan)
    model = run_model(folder, plan, places, weights)
    if task is None:
        return engine.predict(model, None, x)
    return trying(task, lambda: engine.predict(model, task, x))


def generation(
    folder: Path, plan: Plan, places: Places, weights: Tensors, prompt: Any, **options: Any
) -> Any:
    """As ``Run.generate``. Call it inside ``plan_of_run``. Raises: UserError."""
    task = load_task(plan)
    if not isinstance(task, LanguageTask):
        raise UserError("generate needs a run of language_task. For other tasks, use run.model.")
    if task.material.classes:
        raise UserError("this model is a classifier, and writes no text. Use run.predict.")
    model = run_model(folder, plan, places, weights)
    return trying(task, lambda: generated(model, task.material, prompt, **options))
