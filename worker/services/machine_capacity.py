"""Decides whether a machine has room for one more worker of a run.

The first worker always has room, and so has the first on each GPU. What it needs is measured, and
each further worker is expected to need as much.

A worker takes seconds to build and compile a large model, and trains it on one core. So more such
workers than cores would only delay the run. This does not hold for workers that may leave their
core idle: those with a GPU, with simulated devices, or with a task's own training code.
"""

from collections.abc import Sequence
from typing import NamedTuple

from pydantic import BaseModel

from fluffle.base.memory import MemoryLimit
from fluffle.base.sizes import MB, human_bytes

#: From this size on, a model is large.
LARGE_BYTES = 10 * MB
#: The memory that is left for a broker and an aggregator, in bytes and in further models.
_CENTRE_BYTES = 500 * MB
_CENTRE_MODELS = 10
#: A worker that has not renewed its claim for so many seconds is paused. It uses no core, and
#: nobody waits for its measurement.
PAUSED_S = 30.0


class Claim(BaseModel):
    """What a worker takes of its machine. Other releases read it, and skip unknown fields."""

    #: The id of the run whose turns the worker takes. Empty: none.
    run: str = ""
    #: When it was written, by the machine's monotonic clock.
    at: float = 0.0
    #: The memory that the worker has now, and the most that it expects. 0: it still loads its task.
    used: int = 0
    needs: int = 0
    #: Whether ``needs`` comes from a training. Before, it is a generous estimate.
    is_measured: bool = False
    #: The names of its ``MemoryLimit``s.
    limits: list[str] = []
    #: The cores on which it may run, and its slots, unless these hang or fail.
    cores: list[int] = []
    working_slots: int = 0
    is_cpu_bound: bool = False
    gpu: str = ""
    #: The places of the code and the data that have passed its trial.
    tried: str = ""


class Shortage(NamedTuple):
    """Why a worker takes no turns."""

    reason: str
    #: False if the answer may change when a training has been measured.
    is_certain: bool = True


UNMEASURED = Shortage("the machine's first worker is still measuring its memory", False)


def shortage(
    own: Claim, others: Sequence[Claim], limits: Sequence[MemoryLimit], model_bytes: int | None
) -> Shortage | None:
    """Returns None if there is room for this worker beside the others of its run.

    model_bytes: None if no model has arrived yet.
    """
    others = [other for other in others if other.is_measured or _is_awake(other, own.at)]
    if all(other.gpu != own.gpu for other in others):
        return None
    measured = [other for other in others if other.is_measured]
    needs = max(other.needs for other in measured or others)
    if model_bytes is None or not needs:
        return UNMEASURED
    if model_bytes >= LARGE_BYTES and _are_cores_taken(own, others):
        return Shortage(f"other workers train on all cores of the machine ({len(own.cores)})")
    for limit in limits:
        sharing = [other for other in others if limit.name in other.limits]
        if sharing and not _fits([own, *sharing], needs, limit, model_bytes):
            reason = (
                f"a worker needs about {human_bytes(needs)} of memory, and the machine's "
                f"{human_bytes(limit.total)} have no room for more than {len(sharing)}"
            )
            return Shortage(reason) if measured else UNMEASURED
    return None


def _is_awake(claim: Claim, now: float) -> bool:
    return now - claim.at < PAUSED_S


def _are_cores_taken(own: Claim, others: Sequence[Claim]) -> bool:
    awake = [other for other in others if _is_awake(other, own.at)]
    slots = sum(other.working_slots for other in awake if other.cores == own.cores)
    return slots >= len(own.cores) and any(other.is_cpu_bound for other in others)


def _fits(workers: Sequence[Claim], needs: int, limit: MemoryLimit, model_bytes: int) -> bool:
    centre = _CENTRE_BYTES + _CENTRE_MODELS * model_bytes
    if limit.free is None:  # the evaluator cannot be seen either, and counts as one more worker
        return (len(workers) + 1) * needs + centre <= limit.total
    return sum(max(0, needs - worker.used) for worker in workers) + centre <= limit.free
