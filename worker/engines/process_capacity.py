"""How many processes that train fit into this machine's memory and GPUs."""

import psutil

from fluffle.base.memory import memory
from fluffle.worker.engines.gpu_discovery import gpus
from fluffle.worker.engines.interface import Engine

#: One process computes while the other prepares its next training. More would only fill the GPU.
_MAX_PER_GPU = 2


def process_capacity(engine: Engine, evaluates_here: bool = False) -> int:
    """Returns for how many more processes like this one the machine has room. Call this function
    when this process has tried the task.

    evaluates_here: whether this process may need a model of its own on a GPU.
    """
    model = engine.free_models()
    _, free = memory()
    # The host keeps a model's frozen weights even if a GPU has them. This process may need one.
    room = max(0, free - model) // (int(psutil.Process().memory_info().rss) + model)
    if engine.gpu_name() is None:
        return room
    return min(room, capacity_of_gpus(engine.trainings_per_gpu(), evaluates_here))


def capacity_of_gpus(trainings: int | None = None, evaluates_here: bool = False) -> int:
    """Returns how many processes may use the GPUs that this process can use.

    trainings: how many fit into the memory of one GPU. None: unknown.
    """
    count = max(1, len(gpus().visible))
    if trainings is None:
        return _MAX_PER_GPU * count
    # The processes spread evenly, so the GPU that has this process's model limits all.
    return count * max(0, min(_MAX_PER_GPU, trainings - evaluates_here))
