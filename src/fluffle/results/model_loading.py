"""Builds the model of a run, with the code that the run had, and without its data if possible.

A model that the user passes comes first. A PyTorch model comes from the task, or else from
``torch_module.py``. For a Keras model, the first of these sources that works gives the layers:

1. ``architecture.json``, which a run stores if its model has only Keras's own layers;
2. the task's ``model()``, which may read the data;
3. ``model.keras`` or ``shared.keras``, which a run saves at its end.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import ref

from fluffle.aggregator.ledger.checksum import hash_of
from fluffle.aggregator.ledger.experiment_and_environment import data_of, first_start
from fluffle.aggregator.ledger.provenance import ARCHITECTURE, CODE, changed_file, stages_of
from fluffle.aggregator.ledger.view import open_ledger, read_run_meta
from fluffle.base.errors import describe
from fluffle.plugins.code_files import files_of, imported_from
from fluffle.plugins.registry import default_code_folder
from fluffle.plugins.user_code import (
    HERE,
    as_registered,
    earlier_class,
    find_local_class,
    forget_changed,
)
from fluffle.results.torch_module import MODULE, module_with
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.metadata.provenance import ProvenanceStage
from fluffle.schemas.metadata.table_encoding import Encoding
from fluffle.worker.engines.model_files import SHARED, saved_model, saved_shared

if TYPE_CHECKING:
    import keras

    from fluffle.worker.engines.interface import Engine
    from fluffle.worker.tasks.task import Task

_log = logging.getLogger(__name__)

#: What loads a PyTorch model's file, by its ending. An adapter is a folder.
_LOADERS = {".safetensors": "load_state_dict", "": "PeftModel.from_pretrained"}
_PASS_MODEL = "Pass the model, as in fl.load(folder, model=Net())."
#: The class with which this process has trained in a folder. Two classes may have the same text.
TRAINED_WITH: dict[Path, ref[type]] = {}


@dataclass(frozen=True)
class SourcePaths:
    """Where the user has said that a run's code and data are now."""

    code: Path | None = None
    data: Path | None = None
    #: Whether to build the model from ``code`` although it differs from the run's code.
    accept_changes: bool = False
    #: What a script has given its task, as in ``fl.load``.
    model: Any = None
    preprocess: Callable[[Any], Any] | None = None


def last_stage(folder: Path) -> ProvenanceStage:
    """Returns the code and the data with which the run has made its newest versions."""
    stages = stages_of(folder, read_run_meta(folder))
    return stages[-1] if stages else ProvenanceStage()


@contextmanager
def plan_of_run(folder: Path, places: SourcePaths) -> Iterator[Plan]:
    """Inside this context, the task of the yielded plan has the run's code, and reads files as the
    run did.
    """
    from fluffle.worker.data.stored_readings import reading_as
    from fluffle.worker.tasks.registry import given_data

    with open_ledger(folder) as ledger:
        experiment = ledger.experiment
    stage = last_stage(folder)
    forget_changed()
    named = [
        places.code,
        default_code_folder(),
        Path(stage.code_folder) if stage.code_folder else None,
    ]
    folders = [place.absolute() for place in named if place is not None and place.is_dir()]
    data = places.data or given_data() or data_of(folder)
    if data is not None and not data.exists():  # the model may not need the data
        data = None
    code = folders[0]
    is_other = False
    with ExitStack() as stack:
        needs_own_code = stage.code_sha256 is not None and not places.accept_changes
        if (language := _language_task(experiment.task.name, stage, folder, places)) is not None:
            stack.enter_context(as_registered(language))
        elif needs_own_code and experiment.task.name.startswith(f"{HERE}:"):
            if stage.data.has_preprocess or not _has_module(folder, places):
                is_other = _is_defined_again(experiment.task.name, stage, folder)
        elif needs_own_code:
            code = _unchanged([*folders, (folder / CODE).absolute()], stage, folder)
            if code not in folders:
                stack.enter_context(imported_from(code, stage.code))
                data = data or _folder_of_changed(folders, stage, code)
        started = first_start(folder)
        stack.enter_context(reading_as(stage.data, experiment.task.name, data or code, started))
        plan = Plan.of(experiment, "delta", code=code, data=data)
        if is_other:
            _check_new_definition(plan, stage, folder, places)
        yield plan


def _language_task(
    task: str, stage: ProvenanceStage, folder: Path, places: SourcePaths
) -> type | None:
    """Returns the ``language_task`` of a script's run; None for other runs."""
    from fluffle.worker.tasks.registry import get_local_task

    copy = folder / CODE / "LanguageTask.py"
    if task != f"{HERE}:{copy.stem}" or not copy.is_file() or get_local_task().task is not None:
        return None
    from fluffle.worker.language.description import ARGUMENTS
    from fluffle.worker.language.task import task_of_copy

    if not copy.read_bytes().startswith(ARGUMENTS.encode()):  # a user's class of this name
        return None
    return task_of_copy(copy, stage.data, earlier_class(), places.accept_changes)


def _is_defined_again(task: str, stage: ProvenanceStage, folder: Path) -> bool:
    """The copy of a class that was passed in Python cannot be executed, as it lacks its imports."""
    has_changed = changed_file(stage, files_of([task], Path())) is not None
    if (own := TRAINED_WITH.get(folder.resolve())) is not None:
        has_changed |= own() is not find_local_class(task, "task")
    return has_changed and not (folder / ARCHITECTURE).exists()


def _check_new_definition(
    plan: Plan, stage: ProvenanceStage, folder: Path, places: SourcePaths
) -> None:
    """Raises: UserError if a trial shows that this task would build another model."""
    from fluffle.worker.engines.registry import engine_for

    can_try = stage.trial is not None and places.model is None and task_of(plan) is not None
    trial = engine_for(plan).trial(plan) if can_try else None
    trial = trial and trial.model_copy(update={"first_weights": None})  # the run's replace them
    if difference := stage.other_task(trial, None):
        raise UserError(
            f"The task was defined again after the run in {folder}, and {difference}. "
            f"{_PASS_MODEL} To use the new definition, pass accept_changes=True."
        )
    _log.warning(
        "The task was defined again after the run, and the model is built from the new "
        "definition. %s has the run's definition.",
        folder / CODE,
    )


def _unchanged(folders: list[Path], stage: ProvenanceStage, run_folder: Path) -> Path:
    """Returns the first folder that has the run's files. Raises: UserError if there is none."""
    for folder in folders:
        if _differing(folder, stage) is None:
            return folder
    raise UserError(
        f"{run_folder / CODE} no longer has the run's {_differing(folders[-1], stage)}. To build "
        "the model with other code, use fluffle export --task FILE.py:Class, or fl.load(…, "
        "code=FOLDER, accept_changes=True)."
    )


def _differing(folder: Path, stage: ProvenanceStage) -> str | None:
    """Returns the name of a file of the run that is missing in this folder, or differs."""
    for name, digest in stage.code.items():
        if not (folder / name).is_file() or hash_of(folder / name) != digest:
            return name
    return None


def _folder_of_changed(folders: list[Path], stage: ProvenanceStage, copy: Path) -> Path | None:
    """Returns the folder in which the user has changed the run's files, and logs a warning."""
    for folder in folders:
        if all((folder / name).is_file() for name in stage.code):
            _log.warning(
                "%s was changed after the run had started, so the model is built from the run's "
                "copy in %s",
                _differing(folder, stage),
                copy,
            )
            return folder
    return None


def _has_module(folder: Path, places: SourcePaths) -> bool:
    """Returns whether the model can be built without the task."""
    return places.model is not None or ((folder / MODULE).exists() and not places.accept_changes)


def _why_not_built(plan: Plan, error: UserError) -> str:
    is_of_script = plan.task.name.startswith(f"{HERE}:")
    why = "its code is in the script that has trained it" if is_of_script else error
    return f"the run's model cannot be built, because {why}. {_PASS_MODEL}"


def engine_of_run(folder: Path, plan: Plan, places: SourcePaths) -> Engine:
    """Returns the engine of the run's model. The task is not created, so it reads no data.

    Raises: UserError if the run has saved a PyTorch model, but its task cannot be loaded.
    """
    from fluffle.worker.engines.registry import TORCH, engine_of, engine_of_class
    from fluffle.worker.tasks.registry import task_class

    try:
        own = engine_of_class(task_class(plan.task.name, plan.code))
    except UserError as error:
        saved = saved_model(folder) or saved_shared(folder)
        is_torch = saved.suffix in _LOADERS if saved else not hasattr(places.model, "get_weights")
        if is_torch and _has_module(folder, places):
            return TORCH
        if is_torch and saved:
            raise UserError(
                f"{_why_not_built(plan, error)} Its weights are in {saved}, for "
                f"{_LOADERS[saved.suffix]}."
            ) from error
        own = None
    return own or engine_of(plan.training)


def task_of(plan: Plan) -> Task | None:
    """Returns the task; None if it cannot be loaded, for example because it was defined in a
    notebook, or because it reads missing data when it is created.
    """
    from fluffle.worker.tasks.registry import load_task

    with suppress(UserError):
        return load_task(plan)
    return None


def encoding_of_run(folder: Path, plan: Plan, task: Task | None) -> Encoding | None:
    """Returns how a table becomes the model's inputs, if that is known. An aggregator of sites has
    read no data, so the encoding is then that of the task's test examples.
    """
    from fluffle.worker.tasks.data_description import encoding_at_site, facts_without_sites

    facts = last_stage(folder).data.of_model
    if facts is not None:
        return facts.table_encoding
    if plan.task.columns:
        with suppress(UserError):  # arrays are exported without the task's packages, too
            return facts_without_sites(plan).table_encoding
    return encoding_at_site(task, "test") if task is not None and plan.residents else None


def run_model(
    folder: Path, plan: Plan, places: SourcePaths, weights: Tensors, state: Tensors | None = None
) -> Any:
    """Returns the run's model with these weights. Call it inside ``plan_of_run``.

    state: the state of a client, for this client's own model.
    """
    engine = engine_of_run(folder, plan, places)
    if engine.uses_keras:
        return keras_model(folder, plan, places, weights, state)
    # A script's task of this name may belong to another run.
    is_of_other_script = plan.task.name.startswith(f"{HERE}:") and earlier_class() is None
    if not _has_module(folder, places):
        return engine.model(plan, weights, state)
    if places.model is None and not is_of_other_script:
        with suppress(UserError):  # the task's model() may need data that are gone
            return engine.model(plan, weights, state)
    return module_with(folder, plan, places.model, weights, state)


def keras_model(
    folder: Path, plan: Plan, places: SourcePaths, weights: Tensors, state: Tensors | None
) -> keras.Model:
    """As ``run_model``, from the first source of layers that works."""
    from fluffle.worker.tasks.registry import load_task, users_code
    from fluffle.worker.training.keras import architecture, saving

    if places.model is not None:
        return _given_keras_model(places.model, plan, weights, state)
    task = task_of(plan)

    def from_stored(load: Callable[[], keras.Model]) -> keras.Model | None:
        try:
            model = saving.with_weights(load(), plan, weights, state)
            return model if task is None else saving.compile_as_client(model, task, plan)
        except Exception as error:  # then another source gives the model
            _log.debug("A stored model was not used: %s", describe(error))
            return None

    def from_architecture() -> keras.Model:
        return architecture.model_of((folder / ARCHITECTURE).read_text(encoding="utf-8"))

    def from_file() -> keras.Model:
        module = sys.modules.get(type(task).__module__) if task is not None else None
        shared = folder / f"{SHARED}.keras"
        file = shared if shared.exists() else folder / "model.keras"
        return architecture.model_in(file, vars(module) if module else {})

    model = None if places.accept_changes else from_stored(from_architecture)
    if model is not None:
        if not model.compiled:
            _log.warning("The run's task cannot be loaded, so the model is not compiled.")
        return model
    try:
        with users_code(load_task(plan)):
            return saving.keras_model(plan, weights, state)
    except UserError as error:
        model = None if places.accept_changes else from_stored(from_file)
        if model is not None:
            return model
        if task is None and plan.task.name.startswith(f"{HERE}:"):
            raise UserError(_why_not_built(plan, error)) from error
        data = places.data or data_of(folder)
        if data is None or data.exists():
            raise
        raise UserError(
            f"there is no data at {data}, and the task's model() needs them. If you have moved the "
            "run's data, name the new place with --data, or with data= in fl.load"
        ) from error


def _given_keras_model(
    given: Any, plan: Plan, weights: Tensors, state: Tensors | None
) -> keras.Model:
    from fluffle.worker.tasks.keras.clone import copy_model
    from fluffle.worker.training.keras.building import seeded
    from fluffle.worker.training.keras.saving import with_weights

    def build() -> keras.Model:
        with seeded(plan.seed):
            return copy_model(given) if hasattr(given, "get_weights") else given()

    try:
        return with_weights(build(), plan, weights, state, build)
    except (ValueError, TypeError, AttributeError) as error:
        raise UserError(
            f"model= must be the run's Keras model, and built: {describe(error, 300)}"
        ) from error
