"""Chooses the engine, and the other settings of ``[training]`` that an experiment leaves open.

With ``engine = "auto"``, the first condition that is true decides::

    the folder has an unfinished run      the engine of that run
    this process already uses an engine   that engine
    JAX is installed, and a test shows that it supports this run and is not slower
                                          jax
    otherwise                             tensorflow

The ledger and every plan contain the chosen engine. Keras can use only one engine in a process,
so JAX is tested in another process.
"""

from __future__ import annotations

import importlib.util
import json
import logging
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from pydantic import ValidationError

from fluffle.aggregator.ledger.view import recorded
from fluffle.plugins import user_code
from fluffle.runner.child_process import Answer, apart
from fluffle.schemas import Experiment, Plan, UserError

_log = logging.getLogger(__name__)

Engine = Literal["tensorflow", "jax"]


def resolved(experiment: Experiment, folder: Path, code: Path) -> Experiment:
    """Replace ``engine = "auto"`` by the chosen engine, and log the reason.

    folder: the run folder. code: the folder of the experiment's Python files.
    """
    if experiment.training.engine != "auto":
        return experiment
    from fluffle.worker.engines.runtime import engine_in_use

    engine: Engine
    if (training := _training_of(folder)) is not None:
        engine = training.get("engine") or "tensorflow"
        why = f"the run in {folder} uses this engine"
    elif used := engine_in_use():
        engine = "jax" if used == "jax" else "tensorflow"
        why = "this process already uses this engine"
    else:
        engine, why = _tried(experiment, code)
    _log.info("training.engine = 'auto': %s (%s)", engine, why)
    return with_engine(experiment, engine)


def with_engine(experiment: Experiment, engine: Engine) -> Experiment:
    """Returns the experiment with this engine. Raises: UserError if the engine cannot run it."""
    document = experiment.model_dump(mode="json")
    document["training"]["engine"] = None if engine == "tensorflow" else engine
    if engine == "tensorflow":
        document["training"]["lanes"] = None
    try:
        return Experiment.stored(json.dumps(document))
    except ValidationError as error:
        raise UserError(error.errors()[0]["msg"].removeprefix("Value error, ")) from error


def keeping_state(experiment: Experiment, folder: Path) -> Experiment:
    """Set ``keep_state = true`` if the experiment's algorithm may keep a state for each client.

    Nothing changes if ``keep_state`` is set, or if the run in this folder began without it.
    """
    training, began = experiment.training, _training_of(folder)
    if training.keep_state is not None or (began and not began.get("keep_state")):
        return experiment
    kept = training.model_copy(update={"keep_state": True})
    return experiment.model_copy(update={"training": kept})


def _training_of(folder: Path) -> dict[str, Any] | None:
    """Returns the table ``[training]`` of the run in this folder; None if there is no run."""
    with suppress(KeyError, ValueError):  # opening the run reports the problem
        found: dict[str, Any] = json.loads(recorded(folder)["experiment"])["training"]
        return found
    return None


def _tried(experiment: Experiment, code: Path) -> tuple[Engine, str]:
    if importlib.util.find_spec("jax") is None:
        return "tensorflow", "JAX is not installed"
    named = (experiment.task.name, experiment.training.algorithm or "", experiment.partition.kind)
    if any(name.startswith(f"{user_code.HERE}:") for name in named):
        return "tensorflow", (
            "JAX is tested in another process, and the other process cannot load a class that is "
            "defined in this process"
        )
    try:
        apart(_check_jax, with_engine(experiment, "jax"), code)
    except UserError as error:
        return "tensorflow", str(error)
    except ChildProcessError as error:
        return "tensorflow", f"testing JAX failed: {error}"
    return "jax", "JAX is installed and supports this run"


def _check_jax(experiment: Experiment) -> Answer:
    """Raises: UserError with the reason why JAX should not run this experiment."""
    from fluffle.worker.checks.dry_run import check
    from fluffle.worker.engines.jax.support import check_algorithm, is_slower
    from fluffle.worker.tasks.registry import load_task
    from fluffle.worker.training.algorithms.registry import algorithm_of
    from fluffle.worker.training.building import new_model

    check(experiment)
    plan = Plan.of(experiment, "delta")
    check_algorithm(plan, algorithm_of(plan))
    if is_slower(new_model(load_task(plan))):
        raise UserError("TensorFlow is faster for this model's depthwise convolutions")
    return {}, {}
