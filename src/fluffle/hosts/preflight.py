"""What a worker on a host checks before it takes turns: its data and its GPU.

The worker's own process does this, so that the engine is imported only once. It reads what the
centre expects from the first line of stdin, and takes turns after the second line.
"""

import logging
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from pydantic import BaseModel

from fluffle.base.errors import UserError, printable
from fluffle.hosts.agent.connection import PASSED
from fluffle.plugins.registry import default_code_folder
from fluffle.schemas import Plan
from fluffle.schemas.metadata.provenance import DataDescription
from fluffle.worker.data.stored_readings import reading_as
from fluffle.worker.engines.device_choice import use_device
from fluffle.worker.engines.gpu_check import check_gpu
from fluffle.worker.engines.gpu_discovery import gpus
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.data_description import describe
from fluffle.worker.tasks.task import StreamedTask, examples_of

log = logging.getLogger(__name__)


class HostRequirements(BaseModel, frozen=True):
    """What the centre has, and a host must have, too."""

    plan: Plan
    description: DataDescription
    #: What readers must know of a run that is resumed, as in ``reading_as``.
    earlier: DataDescription = DataDescription()
    started: str | None = None
    #: The place of ``--data``, if it is not copied. It may begin with ~.
    data: str | None = None
    #: Whether a host trains although its data differ.
    accepts_changes: bool = False
    #: The other tasks and engines of a sweep.
    further: tuple[HostRequirements, ...] = ()


def describe_task_data(
    plan: Plan, parts: Iterable[str], earlier: DataDescription
) -> DataDescription:
    """Returns the description of a user's data, after these methods of the task have read them."""
    task = registry.load_task(plan)
    if type(task) in registry.TASKS.values():
        return DataDescription()
    with registry.users_code(task):
        for part in parts:
            examples_of(task, part)
        return describe(task, earlier).model_copy(update={"base": task._fluffle.base_sha256(task)})


def requirements_for(plan: Plan, project: Path | None, accepts_changes: bool) -> HostRequirements:
    """Read the data of a plan's task, as a new run does. Returns what hosts must have for it."""
    nothing = DataDescription()
    with reading_as(nothing, plan.task.name, registry.given_data() or project or Path()):
        registry.prepare(plan.task.name, lambda *_: None, plan.code)
        task = registry.load_task(plan)
        has_none = isinstance(task, StreamedTask) or type(task).dataset is ArrayTask.dataset
        description = describe_task_data(plan, () if has_none else ["dataset"], nothing)
    return HostRequirements(plan=plan, description=description, accepts_changes=accepts_changes)


@contextmanager
def preflight_checks() -> Iterator[None]:
    """Inside this context, the worker may take turns. Raises: UserError if it must not."""
    expected = HostRequirements.model_validate_json(sys.stdin.readline())
    if expected.data is not None:
        _use_data(Path(expected.data).expanduser())
    root = registry.given_data() or default_code_folder()
    for one in expected.further:
        with reading_as(one.earlier, one.plan.task.name, root):
            _check_data(one)
    plan = expected.plan
    with reading_as(expected.earlier, plan.task.name, root, expected.started):
        _check_data(expected)
        _check_gpu(plan)
        registry.unload_tasks()  # each run reads its own examples, and these would stay in memory
        log.info(PASSED)
        if not sys.stdin.readline():
            raise UserError("the centre has ended before the run began")
        yield


def _use_data(place: Path) -> None:
    if not place.exists():
        raise UserError(
            f"it has no data at {place}. Copy them there, or move them into the project's folder, "
            "which is copied."
        )
    os.environ[registry.DATA] = str(place)
    registry.set_local_task(registry.get_local_task().task)


def _check_data(expected: HostRequirements) -> None:
    registry.prepare(expected.plan.task.name, lambda *_: None)
    parts = [part.removesuffix("()") for part in expected.description.parts]
    change = expected.description.change_to(
        describe_task_data(expected.plan, parts, expected.earlier)
    )
    if change is None:
        return
    differ = f"its data differ from the centre's: {printable(change, 300)}."
    if not expected.accepts_changes:
        raise UserError(
            f"{differ} Give it the same data, and seed what is random. If only the rounding "
            "differs, add --accept-changes."
        )
    log.warning(
        f"{differ} Because of --accept-changes, it trains on them. If more than the rounding "
        "differs, remove its line from the file of hosts, and repeat what it has trained."
    )


def _check_gpu(plan: Plan) -> None:
    engine = engine_for(plan)
    use_device(engine)  # warns of a GPU that the engine cannot use
    check_gpu(plan)
    found = gpus()
    if found.error and not engine.chooses_device:
        log.warning(f"its GPU's driver does not work ({found.error}). Check it with nvidia-smi.")
    elif not (found.visible or found.error) and Path("/dev/nvidiactl").exists():
        log.warning(
            "it has NVIDIA's driver, but CUDA finds no GPU, so it trains on the CPU. Check "
            "nvidia-smi, CUDA_VISIBLE_DEVICES and LD_LIBRARY_PATH in a command over ssh."
        )
