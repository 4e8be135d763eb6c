"""How many processes a run starts, and when, if the user has not chosen the number of slots."""

from dataclasses import replace
from pathlib import Path

from fluffle.runner.placement import Placement
from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.process_capacity import process_capacity
from fluffle.worker.engines.registry import engine_for

#: A process needs about this long to import its framework and to get the task. A run that trains
#: alone for as long loses at most this time, and a shorter run starts no process.
DELAY_S = 5.0


def limit_processes(
    placement: Placement, experiment: Experiment, code: Path, clock: str
) -> Placement:
    """Returns the placement with no more processes for its slots than fit into memory and GPUs.

    Call this function after the checks, when this process is as large as the others will be.
    """
    engine = engine_for(Plan.of(experiment, "delta", code=code))
    if not engine.needs_own_process or (clock == "virtual" and placement.workers):
        return placement
    # On a GPU, this process would take the room of another one.
    if placement.cluster is None and not placement.workers and engine.gpu_name() is None:
        placement = replace(placement, delay_s=DELAY_S)
    if clock == "real" and not placement.workers:
        # The slots stay, because simulated devices wait in them. Their worker looks for room.
        return replace(placement, processes=min(placement.slots, experiment.concurrency))
    room = process_capacity(engine, evaluates_here=clock == "real")
    if placement.workers:
        room = room // placement.workers - 1  # each worker is a process, too
    return replace(placement, slots=max(1, min(placement.slots, room)))
