"""The engines by name, and the trainer for a plan.

A new engine needs a folder with a subclass of ``Engine``, and an entry in ``ENGINES``. The name
also belongs in ``schemas/tables/training.py``, because aggregators check experiments without this
package.
"""

import os

from fluffle.schemas import Plan, UserError
from fluffle.schemas.tables.training import TrainingTable
from fluffle.worker.data.reading_context import is_at_site
from fluffle.worker.engines.arrays.engine import ArrayEngine
from fluffle.worker.engines.device_choice import use_device
from fluffle.worker.engines.dp_sgd_checks import check_kind_of_task, site_trainer
from fluffle.worker.engines.gpu_faults import blaming_gpu
from fluffle.worker.engines.interface import ENGINE, Engine
from fluffle.worker.engines.jax.engine import JaxEngine
from fluffle.worker.engines.tensorflow.engine import TensorFlowEngine
from fluffle.worker.engines.torch.engine import TorchEngine
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.registry import class_in_file, load_task
from fluffle.worker.tasks.task import Task
from fluffle.worker.tasks.torch.task import TorchTask
from fluffle.worker.training.interface import LocalTrainer

DEFAULT: Engine = TensorFlowEngine()
TORCH = TorchEngine()
_ARRAYS = ArrayEngine()
ENGINES = {engine.name: engine for engine in (DEFAULT, JaxEngine(), TORCH)}


def engine_of(training: TrainingTable) -> Engine:
    """Returns the engine that these settings name. No name, or ``auto``, means the default."""
    return ENGINES.get(training.engine or DEFAULT.name, DEFAULT)


def engine_of_class(kind: type[Task]) -> Engine | None:
    """Returns the engine of this kind of task. None for Keras's models: the plan chooses it."""
    if issubclass(kind, TorchTask):
        return TORCH
    return _ARRAYS if issubclass(kind, ArrayTask) else None


def expected_engine(task: str | None) -> Engine:
    """Returns the engine of a service with this ``--task``, before it knows a plan. Raises:
    UserError if the engine is not installed.
    """
    own = None if task is None else engine_of_class(class_in_file(task))
    engine = own or ENGINES.get(os.environ.get(ENGINE, ""), DEFAULT)
    engine.check_installed()
    return engine


def engine_for(plan: Plan) -> Engine:
    """Returns the engine that trains the plan's task. A ``TorchTask`` or an ``ArrayTask`` needs no
    key for it. Loads the task.

    Raises: UserError if the plan names an engine for another kind of task, or has a ``[dp_sgd]``
    that the engine would ignore.
    """
    check_kind_of_task(plan)
    named = plan.training.engine
    own = engine_of_class(type(load_task(plan)))
    is_torch = own is TORCH
    if named in ENGINES and is_torch != (named == TORCH.name):
        kind = "a TorchTask, which trains on PyTorch" if is_torch else "not a TorchTask"
        raise UserError(
            f"training.engine = {named!r}, but {plan.task.name} is {kind}. Remove training.engine."
        )
    chosen = engine_of(plan.training)
    # If the plan names JAX for an ArrayTask, this engine says why it cannot train it.
    return own if own is not None and chosen is DEFAULT else chosen


def make_trainer(plan: Plan) -> LocalTrainer:
    """Returns a trainer for this plan. Imports the engine only if the task needs it."""
    return _engine_in_use(plan).make_trainer(plan)


def make_tried_trainer(plan: Plan) -> LocalTrainer:
    """Returns a trainer for this plan. If the plan's task comes from a file, first tries the task
    once, so that errors have a clear message.
    """
    engine = _engine_in_use(plan)
    with blaming_gpu(engine):
        if plan.dp_sgd and is_at_site():
            return site_trainer(engine, plan)
        return engine.make_tried_trainer(plan)


def make_slot_trainer(plan: Plan) -> LocalTrainer:
    """Returns a tried trainer for one slot of a worker."""
    engine = _engine_in_use(plan)
    with blaming_gpu(engine):
        return engine.make_slot_trainer(plan)


def _engine_in_use(plan: Plan) -> Engine:
    engine = engine_for(plan)
    engine.check_process()
    use_device(engine)
    return engine
