"""Describes the data that a task has read, for the run's folder."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from fluffle.schemas import Plan, UserError
from fluffle.schemas.encoding import Encoding
from fluffle.schemas.provenance import FIRST_RELEASE, DataDescription, ExampleFacts
from fluffle.worker.data.declared import columns_of, names_of
from fluffle.worker.data.facts import facts_of
from fluffle.worker.data.origins import origin_of
from fluffle.worker.data.readings import Reading, readings_of_run
from fluffle.worker.data.same_encoding import at_site, encoding_of, is_as_read, making_up_tables
from fluffle.worker.data.structure import Examples, is_structured, leaves
from fluffle.worker.tasks.registry import load_task, trying
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of


def describe(task: Task, earlier: DataDescription) -> DataDescription:
    """Returns the description of the examples that the task has returned so far. This function does
    not make the task read further examples.

    earlier: the run's description before this start. Raises: UserError.
    """
    parts = ["dataset", "validation", "test"]
    if isinstance(task, StreamedTask):  # dataset() returns only the beginning of a stream
        parts.remove("dataset")
    examples = {part: task._read[part] for part in parts if part in task._read}
    arrays = [array for pair in examples.values() for half in pair for array in leaves(half)]
    readings = readings_of_run([line for array in arrays if (line := origin_of(array).line)])
    if earlier.read_as == FIRST_RELEASE and not earlier.files:
        _check_order_of_classes(readings)
    files = {name: reading.facts for name, reading in readings.items()}
    return DataDescription(
        read_as=earlier.read_as,
        files=files,
        parts={
            f"{part}()": _facts_of_part(task, part, pair, [*readings.values()])
            for part, pair in examples.items()
        },
    )


def _facts_of_part(
    task: Task, part: str, examples: Examples, readings: Sequence[Reading]
) -> ExampleFacts:
    """Returns the facts of what a method of the task has returned."""
    x, y = examples
    has_owners = part == "dataset" and task.partition.kind == "natural"
    facts = facts_of(x, y, task.owners() if has_owners else None)
    lines = {origin_of(x).line, origin_of(y).line}
    sources = [reading.facts for reading in readings if reading.line in lines]
    # An array loses its origin if the task scales it. Its columns are then those of the file from
    # which its targets come, if their number fits.
    width = () if is_structured(x) else getattr(x, "shape", ())[-1:]
    of_frame = tuple(map(str, getattr(x, "columns", ())))
    known = [of_frame, origin_of(x).columns, *(source.columns for source in sources)]
    columns = next((names for names in known if (len(names),) == width), ())
    names = {
        "columns": names_of(task.columns) or columns,
        "classes": _classes(task, examples),
        "units": origin_of(x).units,
    }
    are_as_read = is_as_read(x) and columns_of(x) == names["columns"]
    encoding = _encoding(task, examples)
    facts = facts.model_copy(update=names | {"encoding": encoding, "are_as_read": are_as_read})
    return facts.model_copy(update=task._fluffle_facts(part))


def _classes(task: Task, examples: Examples) -> tuple[str, ...]:
    return names_of(task.classes) or origin_of(examples.y).classes


def _encoding(task: Task, examples: Examples) -> Encoding | None:
    encoding = encoding_of(examples.x)
    return None if encoding is None else encoding.with_classes(_classes(task, examples))


def encoding_at_site(task: Task, part: str) -> Encoding | None:
    """Returns the encoding that the task of a run with sites has in its code; None if this process
    cannot tell.

    part: the method that returns examples here, such as "test".
    """
    with suppress(Exception), at_site():  # a model is saved without its data, too
        return _encoding(task, examples_of(task, part))
    return None


def facts_without_sites(plan: Plan) -> ExampleFacts:
    """Returns what the inputs of a run with sites mean, on a machine that may have no examples.
    Only the names and the encoding in the result are real. Raises: UserError.
    """
    with at_site(), suppress(Exception):
        task = load_task(plan)
        return _facts_of_part(task, "test", examples_of(task, "test"), [])
    with at_site(), making_up_tables():
        own = load_task(plan, is_shared=False)  # a task keeps the rows that it has read
        return trying(own, lambda: _facts_of_part(own, "dataset", examples_of(own, "dataset"), []))


def _check_order_of_classes(readings: dict[str, Reading]) -> None:
    """Raises: UserError if a script has read its files before it continued a run of release 0.1.0,
    and the classes therefore have other numbers than in the run.
    """
    for name, reading in readings.items():
        if reading.has_newer_order:
            raise UserError(
                f"{name}: this run began with release {FIRST_RELEASE}, which numbered the classes "
                'in another order. To continue the run, read the data with class_order="text".'
            )
