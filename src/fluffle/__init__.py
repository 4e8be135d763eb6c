"""Starts runs and sweeps from Python or the command line. Has base classes for users' code.

``import fluffle`` does not import TensorFlow, pandas, Matplotlib or the command line.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from fluffle.base.input_files import watch_reading
from fluffle.plugins import OWN

if TYPE_CHECKING:
    from fluffle.aggregator.selections.base import Selection
    from fluffle.aggregator.strategies.arithmetic.state_operations import (
        add_to_buffer,
        buffered,
        mean_of,
        next_version,
        with_model,
    )
    from fluffle.aggregator.strategies.base import State, Strategy
    from fluffle.aggregator.strategies.extras import Order
    from fluffle.aggregator.triggers.base import Held, Trigger
    from fluffle.api import Stopped, baselines, load, one_turn, run
    from fluffle.run_object import Run, Verified
    from fluffle.schemas import ClientUpdate, Experiment, Tensors, UserError
    from fluffle.schemas.metadata.table_encoding import Encoding
    from fluffle.site.join.federation import Federation, Model, join
    from fluffle.sweeps.halving import Halving
    from fluffle.sweeps.random_search import Range
    from fluffle.sweeps.sweep import Sweep, SweepStopped, sweep
    from fluffle.worker.data.client_data import ClientData
    from fluffle.worker.data.nested_arrays import Examples
    from fluffle.worker.files.load_data import load_data, read_hub
    from fluffle.worker.files.read_images import read_images
    from fluffle.worker.files.read_inputs import read_inputs
    from fluffle.worker.files.read_npz import read_npz
    from fluffle.worker.files.read_tables import read_csv, read_frame, read_parquet
    from fluffle.worker.files.study_table import StudyTable
    from fluffle.worker.language.task import language_task
    from fluffle.worker.metrics.kinds import over_all
    from fluffle.worker.tasks.array_task import ArrayTask
    from fluffle.worker.tasks.keras.from_keras import keras_task
    from fluffle.worker.tasks.task import StreamedTask, Task
    from fluffle.worker.tasks.torch.task import TorchTask, torch_task
    from fluffle.worker.training.algorithms.base import After, Algorithm, Phase, Turn

#: The public names: of runs, sweeps, tasks, data, clients' training, and aggregation.
__all__ = ["Experiment", "Run", "Stopped", "UserError", "Verified", "load", "one_turn", "run"]
__all__ += ["Federation", "Model", "join"]
__all__ += ["Halving", "Range", "Sweep", "SweepStopped", "baselines", "sweep"]
__all__ += ["ArrayTask", "ClientData", "Examples", "StreamedTask", "Task", "keras_task"]
__all__ += ["TorchTask", "language_task", "over_all", "torch_task"]
__all__ += ["load_data", "read_csv", "read_hub", "read_images", "read_npz", "read_parquet"]
__all__ += ["Encoding", "StudyTable", "read_frame", "read_inputs"]
__all__ += ["After", "Algorithm", "ClientUpdate", "Phase", "Tensors", "Turn"]
__all__ += ["Held", "Order", "Selection", "State", "Strategy", "Trigger"]
__all__ += ["add_to_buffer", "buffered", "mean_of", "next_version", "with_model"]

# A program that uses Fluffle as a library decides what is logged.
logging.getLogger(__name__).addHandler(logging.NullHandler())

#: The names in each module.
_MODULES = {
    "fluffle.aggregator.selections.base": ("Selection",),
    "fluffle.aggregator.strategies.base": ("State", "Strategy"),
    "fluffle.aggregator.strategies.extras": ("Order",),
    "fluffle.aggregator.strategies.arithmetic.state_operations": (
        "add_to_buffer",
        "buffered",
        "mean_of",
        "next_version",
        "with_model",
    ),
    "fluffle.aggregator.triggers.base": ("Held", "Trigger"),
    "fluffle.site.join.federation": ("Federation", "Model", "join"),
    "fluffle.sweeps.halving": ("Halving",),
    "fluffle.sweeps.random_search": ("Range",),
    "fluffle.run_object": ("Run", "Verified"),
    "fluffle.api": ("Stopped", "baselines", "load", "one_turn", "run"),
    "fluffle.sweeps.sweep": ("Sweep", "SweepStopped", "sweep"),
    "fluffle.schemas": ("ClientUpdate", "Experiment", "Tensors", "UserError"),
    "fluffle.worker.data.client_data": ("ClientData",),
    "fluffle.worker.data.nested_arrays": ("Examples",),
    "fluffle.worker.files.read_npz": ("read_npz",),
    "fluffle.worker.files.load_data": ("load_data", "read_hub"),
    "fluffle.worker.files.read_images": ("read_images",),
    "fluffle.worker.files.study_table": ("StudyTable",),
    "fluffle.worker.files.read_tables": ("read_csv", "read_frame", "read_parquet"),
    "fluffle.worker.files.read_inputs": ("read_inputs",),
    "fluffle.schemas.metadata.table_encoding": ("Encoding",),
    "fluffle.worker.language.task": ("language_task",),
    "fluffle.worker.metrics.kinds": ("over_all",),
    "fluffle.worker.tasks.array_task": ("ArrayTask",),
    "fluffle.worker.tasks.keras.from_keras": ("keras_task",),
    "fluffle.worker.tasks.task": ("StreamedTask", "Task"),
    "fluffle.worker.tasks.torch.task": ("TorchTask", "torch_task"),
    "fluffle.worker.training.algorithms.base": ("After", "Algorithm", "Phase", "Turn"),
}
_HOMES = {name: module for module, names in _MODULES.items() for name in names}

OWN.update(
    {
        "fluffle.strategies": "fluffle.aggregator.strategies.built_in:STRATEGIES",
        "fluffle.selections": "fluffle.aggregator.selections.registry:SELECTIONS",
        "fluffle.triggers": "fluffle.aggregator.triggers.registry:TRIGGERS",
        "fluffle.mechanisms": "fluffle.aggregator.mechanisms.registry:MECHANISMS",
        "fluffle.partitions": "fluffle.schemas.tables.task_and_partition:PARTITIONS",
        "fluffle.algorithms": "fluffle.schemas.tables.algorithms:ALGORITHMS",
        "fluffle.update_steps": "fluffle.schemas.tables.update_steps:STEPS",
        "fluffle.tasks": "fluffle.worker.tasks.registry:TASKS",
        "fluffle.datasets": "fluffle.worker.datasets:RECIPES",
    }
)

watch_reading()  # a script reads its data before it calls Fluffle


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"fluffle has no {name!r}")
    from importlib import import_module

    return getattr(import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
