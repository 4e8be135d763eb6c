"""Chooses the engine, and the other settings of ``[training]`` that an experiment leaves open.

With ``engine = "auto"``, the first condition that is true decides::

    the task is a TorchTask               PyTorch
    the folder has an unfinished run      the engine of that run
    this process already uses an engine   that engine
    another engine than the default is installed, and a test shows that it supports this run and
    is not slower                         that engine
    otherwise                             the default

The ledger and every plan contain the chosen engine. Keras can use only one engine in a process,
so other engines are tested in another process.
"""

import importlib.util
import json
import logging
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.plugins import user_code
from fluffle.runner.child_process import Answer, call_in_subprocess
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.interface import Engine
from fluffle.worker.engines.registry import DEFAULT, ENGINES, TORCH, engine_of, engine_of_class
from fluffle.worker.engines.runtime import engine_in_use
from fluffle.worker.tasks.registry import TASKS, task_class

_log = logging.getLogger(__name__)
_FOR_TORCH = "the task is a TorchTask"


def resolve_engine(experiment: Experiment, folder: Path, code: Path) -> tuple[Experiment, str]:
    """Replace ``engine = "auto"`` by the chosen engine. Also returns the reason, for
    ``log_choice``, or "" if there was nothing to choose.

    folder: the run folder. code: the folder of the experiment's Python files.
    """
    if experiment.training.engine != "auto":
        return experiment, ""
    if _is_known_as_torch(experiment.task.name):
        return with_engine(experiment, DEFAULT.name), _FOR_TORCH  # no key, so the task decides
    if (training := _training_of(folder)) is not None:
        engine = ENGINES.get(training.get("engine", ""), DEFAULT)
        why = f"the run in {folder} uses this engine"
    elif used := engine_in_use():
        engine = ENGINES.get(used, DEFAULT)
        why = "this process already uses this engine"
    else:
        engine, why = _by_trial(experiment, code)
    return with_engine(experiment, engine.name), why


def log_choice(experiment: Experiment, why: str, code: Path) -> None:
    """Log the engine that ``resolve_engine`` has chosen. Only the task's file tells whether it has
    a ``TorchTask``, so call this when the file may be loaded.
    """
    engine = engine_of(experiment.training)
    if engine is DEFAULT and engine_of_class(task_class(experiment.task.name, code)) is TORCH:
        engine = TORCH
        why = _FOR_TORCH
    _log.info("training.engine = 'auto': %s (%s)", engine.name, why)


def with_engine(experiment: Experiment, engine: str) -> Experiment:
    """Returns the experiment with this engine. Raises: UserError if the engine cannot run it."""
    document = experiment.model_dump(mode="json")
    document["training"]["engine"] = None if engine == DEFAULT.name else engine
    if not ENGINES[engine].trains_together:
        document["training"]["lanes"] = None
    try:
        checked = Experiment.stored(json.dumps(document))
    except ValidationError as error:
        raise UserError(error.errors()[0]["msg"].removeprefix("Value error, ")) from error
    # The other tables stay, because a resumed run needs to know which keys the user has set.
    return experiment.model_copy(update={"training": checked.training})


def resolve_keep_state(experiment: Experiment, folder: Path) -> Experiment:
    """Set ``keep_state = true`` if the experiment's algorithm may keep a state for each client.

    Nothing changes if ``keep_state`` is set, or if the run in this folder began without it.
    """
    training = experiment.training
    began = _training_of(folder)
    if training.keep_state is not None or (began and not began.get("keep_state")):
        return experiment
    kept = training.model_copy(update={"keep_state": True})
    return experiment.model_copy(update={"training": kept})


def _is_known_as_torch(task: str) -> bool:
    """A user's file is not loaded here, because it might import Keras before the engine is chosen.
    If it has a TorchTask, all other engines refuse it.
    """
    kind = user_code.find_local_class(task, "task") or TASKS.get(task)
    return isinstance(kind, type) and engine_of_class(kind) is TORCH


def _training_of(folder: Path) -> dict[str, Any] | None:
    """Returns the table ``[training]`` of the run in this folder; None if there is no run."""
    with suppress(KeyError, ValueError):  # opening the run reports the problem
        training: dict[str, Any] = json.loads(read_run_meta(folder)["experiment"])["training"]
        return training
    return None


def _by_trial(experiment: Experiment, code: Path) -> tuple[Engine, str]:
    """Returns the first engine that should replace the default one, and the reason."""
    objections = []
    for engine in ENGINES.values():
        if engine is DEFAULT or not engine.uses_keras:
            continue
        objection = _objection(engine, experiment, code)
        if objection is None:
            return engine, f"{engine.title} is installed and supports this run"
        objections.append(objection)
    return DEFAULT, "; ".join(objections)


def _objection(engine: Engine, experiment: Experiment, code: Path) -> str | None:
    """Returns why this engine should not run the experiment, or None."""
    if importlib.util.find_spec(engine.name) is None:
        return f"{engine.title} is not installed"
    named = (experiment.task.name, experiment.training.algorithm or "", experiment.partition.kind)
    if any(name.startswith(f"{user_code.HERE}:") for name in named):
        return (
            f"{engine.title} is tested in another process, and the other process cannot load a "
            "class that is defined in this process"
        )
    try:
        call_in_subprocess(_check_engine, with_engine(experiment, engine.name), code)
    except UserError as error:
        return str(error)
    except ChildProcessError as error:
        return f"testing {engine.title} failed: {error}"
    return None


def _check_engine(experiment: Experiment) -> Answer:
    """Raises: UserError with the reason why the experiment's engine should not run it."""
    check(experiment)
    engine_of(experiment.training).check_for_auto(Plan.of(experiment, "delta"))
    return {}, {}
