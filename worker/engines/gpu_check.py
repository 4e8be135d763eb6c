"""Before a worker trains on a GPU, runs one step of the task there."""

from collections.abc import Callable

from fluffle.base.errors import reraise_if_fatal
from fluffle.schemas import Plan
from fluffle.worker.engines.device_choice import CPU, device_in_use, use_device
from fluffle.worker.engines.gpu_discovery import gpus
from fluffle.worker.engines.gpu_faults import blaming_gpu, check_error, memory_error, too_small
from fluffle.worker.engines.registry import engine_for, make_slot_trainer
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.usable_client import first_usable_client
from fluffle.worker.training.interface import Job, LocalTrainer

#: A GPU is too small if so many clients do not fit. One client's examples may be unusually large.
TRIED_CLIENTS = 3


def check_gpu(
    plan: Plan,
    trainer_of: Callable[[Plan], LocalTrainer] = make_slot_trainer,
    client: str | None = None,
) -> bool:
    """Train one step on this process's GPU, and discard the result. Returns whether it has run.

    It does not run on a CPU, for a task that trains with its own code or only whole epochs, or if
    the task has a mistake. The first training then reports this mistake.

    client: the one to try first. Raises: UnusableGpu; UserError if the task cannot be loaded.
    """
    engine = engine_for(plan)
    if not engine.chooses_device or (engine.uses_keras and not gpus().visible):
        return False
    engine.check_process()
    use_device(engine)
    if device_in_use() == CPU:
        return False
    lack = ""
    for others in range(min(TRIED_CLIENTS, plan.task.clients)):
        try:
            with blaming_gpu(engine):
                _step(trainer_of, _plain(plan), client, others)
            return True
        except BaseException as error:
            check_error(reraise_if_fatal(error))
            if not memory_error(error):
                return False
            lack = memory_error(error)
        finally:
            engine.free_models()
    if lack:
        raise too_small(lack)
    return False


def _step(
    trainer_of: Callable[[Plan], LocalTrainer], plan: Plan, first: str | None, later: int
) -> None:
    """later: by how much the client's number is above that of the first."""
    trainer = trainer_of(plan)
    first = first or first_usable_client(plan.task.clients, load_task(plan).client_indices)
    client = (int(first) + later) % plan.task.clients
    trainer.train(trainer.initial(), Job(str(client), turn=1, state={}, steps=1))


def _plain(plan: Plan) -> Plan:
    """Returns the plan without a client's algorithm, which may need a strategy's arrays, and
    without DP-SGD, which always takes all its steps. Most plans stay equal, and so does their
    trainer.
    """
    training = plan.training.model_copy(update={"algorithm": None, "algorithm_parameters": None})
    return plan.model_copy(update={"training": training, "asks": None, "dp_sgd": None})
