"""The launch of a run: all steps from the experiment to the first turn.

If an experiment cannot run, a UserError is raised here, before a folder is created or a client
trains.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluffle.base.logs import as_python_warnings
from fluffle.base.memory import release_memory
from fluffle.results.label_heatmap import describe
from fluffle.runner.placement import Placement
from fluffle.runner.surroundings import SurroundingsWatch
from fluffle.schemas import Experiment, Plan, Tensors, UserError, transforms
from fluffle.schemas.tensors import FROZEN

if TYPE_CHECKING:
    from fluffle.aggregator.run_context import RunContext
    from fluffle.monitor.terminal_display import Display
    from fluffle.monitor.tracking import Tracker
    from fluffle.worker.datasets.recipe import Progress
    from fluffle.worker.engines.trainer_reuse import TrainerPool

_log = logging.getLogger(__name__)


def launch(
    run: RunContext,
    display: Display,
    placement: Placement = Placement(),  # noqa: B008 frozen
    *,
    initial: Path | Tensors | None = None,
    trackers: Sequence[Tracker] = (),
    shared: TrainerPool | None = None,
) -> dict[str, Any]:
    """Start or resume a run together with its workers, as ``fluffle run`` does. Returns the
    summary.

    initial: the weights of version 0, or the file with them. trackers: the tools that receive the
    run's metrics. shared: see ``run_here``.
    """
    from fluffle.runner.services import run_here

    with _as_before(run) as run, _watching() as watch:
        in_sweep = shared is not None
        if not in_sweep:
            warn_of_final_model(run.experiment)
        run, placement = prepare_run(run, placement, display.fetching, initial, in_sweep, watch)
        return run_here(run, display, placement, trackers, shared)


@contextmanager
def reuse_task(run: RunContext, placement: Placement) -> Iterator[None]:
    """Inside this context, the process can use the task of a run that is not launched again.
    Raises: UserError if the task no longer does what it did in this run.
    """
    from fluffle.aggregator.ledger.provenance import check_unchanged
    from fluffle.aggregator.ledger.view import read_run_meta

    with _as_before(run) as run, _watching() as watch:
        run, _ = prepare_run(run, placement, lambda *_: None, None, in_sweep=True, watch=watch)
        check_unchanged(run, read_run_meta(run.folder), version=1)
        yield


@contextmanager
def _watching() -> Iterator[SurroundingsWatch]:
    from fluffle.worker.keras_internals import keeping_keras_seed

    with keeping_keras_seed(), closing(SurroundingsWatch()) as watch:
        yield watch


@contextmanager
def _as_before(run: RunContext) -> Iterator[RunContext]:
    """Inside this context, readers read the files as they did for the run in the folder."""
    from fluffle.aggregator.ledger.experiment_and_environment import first_start
    from fluffle.results.model_loading import last_stage
    from fluffle.worker.data.stored_readings import reading_as
    from fluffle.worker.tasks.registry import given_data, set_local_task

    set_local_task()
    earlier = last_stage(run.folder).data
    started = first_start(run.folder)
    with reading_as(earlier, run.experiment.task.name, given_data() or run.code, started):
        yield replace(run, description=earlier)


def prepare_run(
    run: RunContext,
    placement: Placement,
    fetching: Progress,
    initial: Path | Tensors | None,
    in_sweep: bool = False,
    watch: SurroundingsWatch | None = None,
) -> tuple[RunContext, Placement]:
    """Check that the run can start, and prepare this process for it. Returns the run and its
    placement with all that was left open.

    fetching: shows the download of a data set. watch: for a run that has a folder.
    """
    from fluffle.aggregator.ledger.provenance import named_classes
    from fluffle.aggregator.strategies.divergence_warnings import warn_if_unstable
    from fluffle.aggregator.strategies.registry import make_strategy
    from fluffle.plugins.code_files import files_of
    from fluffle.results.run_folders import check_folder
    from fluffle.runner.choose_engine import log_choice, resolve_engine, resolve_keep_state
    from fluffle.runner.default_process_count import limit_processes
    from fluffle.runner.initial_weights import (
        check_same_initial,
        conform_to_model,
        initial_weights,
        warn_of_other_inputs,
    )
    from fluffle.runner.metric_warnings import check_measuring
    from fluffle.worker.engines import onednn
    from fluffle.worker.engines.device_choice import SLOTS
    from fluffle.worker.engines.dry_run import check
    from fluffle.worker.engines.registry import engine_for, engine_of
    from fluffle.worker.engines.runtime import configure
    from fluffle.worker.tasks.registry import given_data, prepare
    from fluffle.worker.training.algorithms.registry import check as check_algorithm

    experiment = run.experiment
    folder = run.folder
    code = run.code
    files_of(named_classes(experiment), code)  # as they are now, because they are loaded now
    placement.check(experiment, run.clock)
    expect_run_in(folder)
    # Fail now if the strategy cannot be loaded.
    make_strategy(experiment, code, is_earlier=run.description.read_as is not None)
    check_folder(folder)
    experiment, why_engine = resolve_engine(experiment, folder, code)
    os.environ.pop(SLOTS, None)  # the checks train only one client
    is_chosen = bool(placement.slots)
    placement = placement.with_slots(experiment, run.clock)
    configure(placement.slots, experiment.training.engine)  # before code that may import the engine
    if in_sweep and engine_of(experiment.training).trains_together:
        release_memory()  # otherwise a sweep grows with each run
    transforms.check(experiment.update or (), code)
    prepare(experiment.task.name, fetching, code)
    if why_engine:
        log_choice(experiment, why_engine, code)
    # Plans name this folder by its absolute path. With another path, the process would load the
    # task twice: for the checks, and for the run.
    code = code.absolute()
    if "kind" in experiment.partition.model_fields_set:
        _log.info("Partition: %s", describe(experiment.partition))
    if check_algorithm(experiment.training, code):
        experiment = resolve_keep_state(experiment, folder)
    with as_python_warnings():
        if watch is not None:
            watch.begin(replace(run, experiment=experiment, code=code))
        check(experiment, code)
    if not is_chosen:
        placement = limit_processes(placement, experiment, code, run.clock)
    os.environ[SLOTS] = str(placement.slots)
    warn_if_unstable(experiment, placement.at_once(experiment, run.clock))
    run = with_descriptions(replace(run, experiment=experiment, code=code, data=given_data()))
    run = _with_client_names(watch.added_to(run) if watch else run)
    check_measuring(run)
    engine = engine_for(Plan.of(experiment, "delta", code=code))
    if engine.may_use_tensorflow:
        with as_python_warnings():
            run = replace(run, onednn=onednn.of_run())
    if initial is not None:
        if not isinstance(initial, Mapping):
            warn_of_other_inputs(initial, run)
            initial = initial_weights(initial, experiment, code)
        run = replace(run, initial=conform_to_model(initial, experiment, code))
        engine.free_models()  # other processes may train
        check_same_initial(run)
    _check_frozen(run)
    return run, placement


def warn_of_final_model(experiment: Experiment) -> None:
    """For a run that is no part of a sweep."""
    if experiment.task.final_model:
        _log.warning("task.final_model has no effect on a single run. Use fluffle sweep.")


def _with_client_names(run: RunContext) -> RunContext:
    from fluffle.runner.client_names import read_names
    from fluffle.worker.devices.named_rows import check_rows

    experiment = run.experiment
    names = read_names(experiment, run.code)
    if experiment.devices is not None:
        with as_python_warnings():
            check_rows(experiment.devices, names, experiment.task.clients)
    return replace(run, client_names=tuple(names))


def _check_frozen(run: RunContext) -> None:
    """Raises: UserError if a run would continue with other frozen weights. Its first training would
    notice them, too, but the folder has changed by then.
    """
    from fluffle.aggregator.ledger.provenance import describe_change
    from fluffle.aggregator.ledger.view import open_ledger, read_run_meta
    from fluffle.results.export import read_weights
    from fluffle.worker.engines.registry import engine_for

    meta = read_run_meta(run.folder)
    if "experiment" not in meta or describe_change(run, meta):  # a change has its own message
        return
    try:
        with open_ledger(run.folder) as ledger:
            last = read_weights(ledger, "last")
    except UserError:  # the start repairs or reports a damaged folder
        return
    began = last.experiment
    is_over = meta.get("status") == "finished" and began.experiment == run.experiment.experiment
    if is_over or FROZEN not in last.tensors or _builds_other_model(began, run.experiment):
        return
    plan = Plan.of(run.experiment, "delta", code=run.code)
    engine = engine_for(plan)
    try:
        engine.model(plan, last.tensors)
    except UserError as error:
        raise UserError(f"The run in {run.folder} cannot continue: {error}") from None
    engine.free_models()


def _builds_other_model(began: Experiment, now: Experiment) -> bool:
    """The start then says which key differs."""
    before, after = ((one.task, one.weights, one.experiment.seed) for one in (began, now))
    return before != after


def expect_run_in(folder: Path | None) -> None:
    """If this folder has a run, let TensorFlow compute as it did when the run began. Call this
    before any code of the user, which may import TensorFlow.
    """
    from fluffle.aggregator.ledger.provenance import stages_of
    from fluffle.aggregator.ledger.view import read_run_meta
    from fluffle.worker.engines import onednn

    if folder and folder.is_dir() and (stages := stages_of(folder, read_run_meta(folder))):
        onednn.keep(stages[-1].onednn)
    else:
        onednn.expect_new_run()


def with_descriptions(run: RunContext) -> RunContext:
    """Returns the run with the description of a user's data, the layers of the user's model, and
    what the user's task does on a trial batch.
    """
    from fluffle.plugins.user_code import is_custom
    from fluffle.worker.engines.registry import engine_for
    from fluffle.worker.tasks.data_description import describe as describe_data
    from fluffle.worker.tasks.registry import TASKS, load_task, users_code

    plan = Plan.of(run.experiment, "delta", code=run.code)
    task = load_task(plan)
    if type(task) not in TASKS.values():
        with users_code(task):
            description = describe_data(task, run.description)
            description = description.model_copy(update={"base": task._fluffle.base_sha256(task)})
        architecture = engine_for(plan).architecture(plan)
        run = replace(run, description=description, architecture=architecture)
    if is_custom(plan.task.name):
        run = replace(run, trial=engine_for(plan).trial(plan))
    return run
