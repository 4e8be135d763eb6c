"""Applies a run's model to a table that is not yet encoded, or to texts."""

from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import requires_extra
from fluffle.base.input_files import note_input
from fluffle.plugins.user_code import HERE
from fluffle.results.model_loading import (
    SourcePaths,
    engine_of_run,
    last_stage,
    run_model,
    task_of,
)
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.metadata.provenance import ExampleFacts
from fluffle.worker.data.nested_arrays import map_structure
from fluffle.worker.language.inference import classify_texts, generate_text
from fluffle.worker.language.task import LanguageTask
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.data_description import facts_without_sites, has_preprocess
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.task import Task


def predictions(
    folder: Path, plan: Plan, places: SourcePaths, weights: Tensors, table: Any,
    state: Tensors | None = None, **form: Any,
) -> Any:  # fmt: skip
    """Returns the outputs for a table. Call it inside ``plan_of_run``."""
    if isinstance(table, str | Path):
        note_input(Path(table))
    facts = last_stage(folder).data.of_model
    is_of_script = plan.task.name.startswith(f"{HERE}:")
    task = task_of(plan) if is_of_script or (facts and facts.columns) else load_task(plan)
    if isinstance(task, LanguageTask):
        if not task.material.classes:
            raise UserError("this model continues texts, and has no classes. Use run.generate.")
        if form:
            raise UserError(f"{next(iter(form))}= is not for a language_task. Pass a data frame.")
        model = run_model(folder, plan, places, weights, state)
        with users_code(task):
            return classify_texts(model, task.material, table)
    if facts is None and plan.residents:
        facts = _facts_of_sites(folder, plan)
    encoding = None if facts is None else facts.table_encoding
    if encoding is None:
        raise UserError(
            f"{folder} does not show how a table becomes the model's inputs. For this, dataset() "
            "must return the examples of a reader such as read_csv, or of their split(), without "
            "a change. Encode the table yourself, and pass it to run.model."
        )
    with requires_extra("data", "reading tables needs pyarrow"):
        from fluffle.worker.files.prediction_rows import inputs_of
    declared = [column.name for column in plan.task.columns or ()]
    x = inputs_of(table, encoding, facts.summaries if facts else {}, declared, **form)
    is_empty = np.isnan(x[:, 0])
    if is_empty.all():
        raise UserError("the table has only empty rows")
    engine = engine_of_run(folder, plan, places)
    model = run_model(folder, plan, places, weights, state)
    caller = task if isinstance(task, ArrayTask) else _preprocessor(folder, plan, places, task)
    with nullcontext() if task is None else users_code(task):
        outputs = engine.predict(model, caller, x[~is_empty])
    return map_structure(partial(_with_gaps, is_empty), outputs) if is_empty.any() else outputs


def for_inputs(
    model: Any, folder: Path, plan: Plan, places: SourcePaths, preprocess: bool | None
) -> Any:
    """As the argument ``preprocess`` of ``Run.model_of`` says. Call it inside ``plan_of_run``."""
    if preprocess is False or isinstance(model, dict):
        return model
    is_there = last_stage(folder).data.has_preprocess
    if is_there is None:  # the task comes with Fluffle, or an aggregator alone has led the run
        is_there = (task := task_of(plan)) is not None and has_preprocess(task)
    if not (is_there or places.preprocess) or plan.task.name == f"{HERE}:KerasTask":
        return model
    engine = engine_of_run(folder, plan, places)
    if preprocess is None:
        return engine.refusing_calls(model, _refuse)
    return engine.with_preprocess(
        model, _preprocessor(folder, plan, places, task_of(plan)).preprocess
    )


def _refuse(*_: object, **__: object) -> NoReturn:
    """No value shows whether an input is already prepared, so the user must say it."""
    raise UserError(
        "the run's task has a preprocess, which this model lacks. For inputs like those of the "
        "task's data, use run.model_of(preprocess=True). If you or a new task prepare the "
        "inputs, use run.model_of(preprocess=False)."
    )


def _preprocessor(folder: Path, plan: Plan, places: SourcePaths, task: Task | None) -> Any:
    """Returns an object with the run's ``preprocess``. Raises: UserError if that is not here."""
    has_one = last_stage(folder).data.has_preprocess
    if places.preprocess is not None:
        return SimpleNamespace(preprocess=places.preprocess)
    if has_one is False or plan.task.name == f"{HERE}:KerasTask":
        return SimpleNamespace(preprocess=_unchanged)
    if task is None and plan.task.name.startswith(f"{HERE}:"):
        raise UserError(
            "the task's preprocess is in the script that has trained the run. Pass it, as in "
            "fl.load(folder, preprocess=function)."
            + ("" if has_one else " If it had none, pass lambda x: x.")
        )
    return load_task(plan)


def _unchanged(x: Any) -> Any:
    return x


def _with_gaps(is_empty: NDArray[np.bool_], outputs: Any) -> NDArray[Any]:
    """Returns the outputs with NaN in the places of empty rows."""
    outputs = np.asarray(outputs)
    dtype = np.result_type(outputs, np.float32) if outputs.dtype.kind in "biuf" else object
    whole = np.full((len(is_empty), *outputs.shape[1:]), np.nan, dtype)
    whole[~is_empty] = outputs
    return whole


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
    folder: Path, plan: Plan, places: SourcePaths, weights: Tensors, state: Tensors | None,
    prompt: Any,
    **options: Any,
) -> Any:  # fmt: skip
    """As ``Run.generate``. Call it inside ``plan_of_run``."""
    task = load_task(plan)
    if not isinstance(task, LanguageTask):
        raise UserError("generate needs a run of language_task. For other tasks, use run.model.")
    if task.material.classes:
        raise UserError("this model is a classifier, and writes no text. Use run.predict.")
    model = run_model(folder, plan, places, weights, state)
    with users_code(task):
        return generate_text(model, task.material, prompt, **options)
