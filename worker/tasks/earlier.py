"""What a task needs to continue a run that a release before 0.3.0 has begun."""

from fluffle.schemas import UserError
from fluffle.schemas.metadata.provenance import FIRST_RELEASE, DataDescription
from fluffle.worker.data.description import Reading
from fluffle.worker.data.stored_readings import release_in_use
from fluffle.worker.tasks.task import Task


def keep_order_of_batches(task: Task) -> None:
    """These releases sorted examples that come in batches, even if their order was fixed."""
    if release_in_use() is not None:
        task.sorts_batches = True


def users_arguments(with_defaults: set[str]) -> set[str]:
    """Returns those arguments of an ``ArrayTask``'s ``train`` that these releases did not set."""
    return with_defaults & {"extras", "steps", "epochs"} if release_in_use() else set()


def check_order_of_classes(stored: DataDescription, readings: dict[str, Reading]) -> None:
    """Raises: UserError if a script has read its files before it continued a run of release 0.1.0,
    and the classes therefore have other numbers than in the run.
    """
    if stored.read_as != FIRST_RELEASE or stored.files:
        return
    for name, one in readings.items():
        if one.has_newer_order:
            raise UserError(
                f"{name}: this run began with release {FIRST_RELEASE}, which numbered the classes "
                'in another order. To continue the run, read the data with class_order="text".'
            )
