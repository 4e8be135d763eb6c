"""Applies a run's model to a table that is not yet encoded, or to texts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fluffle.plugins.user_code import HERE
from fluffle.results.model import (
    Places,
    engine_of_run,
    last_stage,
    run_model,
    task_of,
)
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.provenance import ExampleFacts
from fluffle.worker.files.inputs import read_inputs
from fluffle.worker.language.inference import classified, generated
from fluffle.worker.language.task import LanguageTask
from fluffle.worker.tasks.description import facts_without_sites
from fluffle.worker.tasks.registry import load_task, trying


def predictions(
    folder: Path, plan: Plan, places: Places, weights: Tensors, table: Any,
    state: Tensors | None = None,
) -> Any:  # fmt: skip
    """Returns the outputs for a table. Call it inside ``plan_of_run``. Raises: UserError."""
    # Only keras_task's model is known to need no code, because that task has no ``preprocess``.
    task = task_of(plan) if plan.task.name == f"{HERE}:KerasTask" else load_task(plan)
    if isinstance(task, LanguageTask):
        if not task.material.classes:
            raise UserError("this model continues texts, and has no classes. Use run.generate.")
        model = _language_model(folder, plan, places, weights, state)
        return trying(task, lambda: classified(model, task.material, table))
    facts = last_stage(folder).data.of_model
    if facts is None and plan.residents:
        facts = _facts_of_sites(folder, plan)
    encoding = None if facts is None else facts.table_encoding
    if encoding is None:
        raise UserError(
            f"{folder} does not show how a table becomes the model's inputs. For this, dataset() "
            "must return the examples of a reader such as read_csv, or of their split(), without "
            "a change. Prepare the inputs yourself, and pass them to run.model."
        )
    x = read_inputs(table, like=encoding)
    engine = engine_of_run(folder, plan)
    model = run_model(folder, plan, places, weights, state)
    if task is None:
        return engine.predict(model, None, x)
    return trying(task, lambda: engine.predict(model, task, x))


def _facts_of_sites(folder: Path, plan: Plan) -> ExampleFacts:
    """Raises: UserError if the task's code alone does not show the encoding."""
    try:
        return facts_without_sites(plan)
    except UserError as error:
        raise UserError(
            f"sites have trained {folder}, so the encoding must come from the task's dataset(), "
            f"which fails here: {str(error).rstrip('.')}. Name a site's data with data= in "
            "fl.load, or use fl.read_inputs with a site's model.encoding.json."
        ) from error


def generation(
    folder: Path, plan: Plan, places: Places, weights: Tensors, state: Tensors | None, prompt: Any,
    **options: Any,
) -> Any:  # fmt: skip
    """As ``Run.generate``. Call it inside ``plan_of_run``. Raises: UserError."""
    task = load_task(plan)
    if not isinstance(task, LanguageTask):
        raise UserError("generate needs a run of language_task. For other tasks, use run.model.")
    if task.material.classes:
        raise UserError("this model is a classifier, and writes no text. Use run.predict.")
    model = _language_model(folder, plan, places, weights, state)
    return trying(task, lambda: generated(model, task.material, prompt, **options))


def _language_model(
    folder: Path, plan: Plan, places: Places, weights: Tensors, state: Tensors | None
) -> Any:
    """Raises: UserError if only the clients have a trained model, and none is chosen."""
    if state is None and plan.weights is not None and plan.weights.keep:
        raise UserError(
            "with weights.keep, each client has its own model, and the shared one lacks what they "
            "have kept. Choose a client with client=, as run.clients names it."
        )
    return run_model(folder, plan, places, weights, state)
