"""The engines by name, and the trainer for a plan.

A new engine needs a folder with a subclass of ``Engine``, and an entry in ``ENGINES``. The name
also belongs in ``schemas/training.py``, because aggregators check experiments without this room.
"""

from __future__ import annotations

from fluffle.schemas import Plan
from fluffle.schemas.training import TrainingTable
from fluffle.worker.engines.hardware import use_device
from fluffle.worker.engines.interface import Engine
from fluffle.worker.engines.jax.engine import JaxEngine
from fluffle.worker.engines.tensorflow.engine import TensorFlowEngine
from fluffle.worker.tasks.arrays import ArrayTask
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.training.interface import LocalTrainer

DEFAULT: Engine = TensorFlowEngine()
ENGINES = {engine.name: engine for engine in (DEFAULT, JaxEngine())}


def engine_of(training: TrainingTable) -> Engine:
    """Returns the engine of these settings. Until ``auto`` is resolved, it means the default."""
    return ENGINES.get(training.engine or DEFAULT.name, DEFAULT)


def make_trainer(plan: Plan) -> LocalTrainer:
    """Returns a trainer for this plan. Imports the engine only if the task needs it."""
    return _engine_in_use(plan).make_trainer(plan)


def make_tried_trainer(plan: Plan) -> LocalTrainer:
    """Returns a trainer for this plan. If the plan's task comes from a file, first tries the task
    once, so that errors have a clear message.
    """
    return _engine_in_use(plan).make_tried_trainer(plan)


def make_slot_trainer(plan: Plan) -> LocalTrainer:
    """Returns a tried trainer for one slot of a worker."""
    return _engine_in_use(plan).make_slot_trainer(plan)


def _engine_in_use(plan: Plan) -> Engine:
    engine = engine_of(plan.training)
    engine.check_process()
    use_device(None if isinstance(load_task(plan), ArrayTask) else engine)
    return engine
