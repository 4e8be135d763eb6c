"""Describes the data that a task has read, for the run's folder."""

from contextlib import suppress
from typing import Any

from fluffle.schemas import Plan
from fluffle.schemas.metadata.provenance import DataDescription, ExampleFacts
from fluffle.schemas.metadata.table_encoding import Encoding
from fluffle.schemas.tables.columns import encoding_of, features_of, has_files
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.column_summaries import with_summaries
from fluffle.worker.data.declared_classes import names_of
from fluffle.worker.data.described_arrays import owner_of
from fluffle.worker.data.fingerprints import facts_of
from fluffle.worker.data.nested_arrays import Examples, is_structured
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.data.stored_readings import readings_of_run
from fluffle.worker.tasks.earlier import check_order_of_classes
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.task import StreamedTask, Task, examples_of, read_for
from fluffle.worker.tasks.torch.task import TorchTask

_UNCHANGED = (Task.preprocess, TorchTask.preprocess)


def describe(task: Task, earlier: DataDescription) -> DataDescription:
    """Returns the description of the examples that the task has returned so far. This function does
    not make the task read further examples.

    earlier: the run's description before this start.
    """
    parts = ["dataset", "validation", "test"]
    if isinstance(task, StreamedTask):  # dataset() returns only the beginning of a stream
        parts.remove("dataset")
    examples = {part: task._read[part] for part in parts if part in task._read}
    carried = [description_of(pair).reading for pair in examples.values()]
    readings = readings_of_run(read_for(task).files.values(), carried)
    check_order_of_classes(earlier, readings)
    files = {name: one.facts for name, one in readings.items()}
    return DataDescription(
        read_as=earlier.read_as,
        split_rules=earlier.split_rules,
        files=files,
        has_preprocess=has_preprocess(task),
        parts={f"{part}()": _facts_of_part(task, part, pair) for part, pair in examples.items()},
    )


def has_preprocess(task: Task) -> bool:
    """Returns whether the task may change the inputs before the model gets them."""
    return getattr(task.preprocess, "__func__", None) not in _UNCHANGED


def _facts_of_part(task: Task, part: str, examples: Examples) -> ExampleFacts:
    """Returns the facts of what a method of the task has returned."""
    x, y = examples
    has_owners = part == "dataset" and task.partition.kind == "natural"
    facts = facts_of(x, y, task.owners() if has_owners else None)
    own = description_of(examples)
    if own.files is not None:  # a run that continues must notice other scans
        figures = facts_of({"cells": x, **own.files.figures}, y)
        facts = facts.model_copy(update={"fingerprint": figures.fingerprint})
    # Inputs that the task has scaled have the columns of the targets' file, if their number fits.
    width = () if is_structured(x) else getattr(x, "shape", ())[-1:]
    known = [own.columns, own.reading.facts.columns if own.reading else ()]
    fitting = next((names for names in known if (len(names),) == width), ())
    columns = names_of(task.columns) or fitting
    classes = names_of(task.classes) or own.classes or ()
    found: dict[str, Any] = {"columns": columns, "classes": classes, "units": own.units or ()}
    if own.columns and (own.gives(x) or own.gives(owner_of(x))):
        summaries = with_summaries(own, x).summaries if part == "dataset" else {}
        found |= {
            "encoding": own.encoding and own.encoding.with_classes(classes),
            "are_as_read": own.encoding is None and own.columns == columns,
            "format": own.format,
            "summaries": {name: one for name, one in summaries.items() if one.deviation},
        }
    return facts.model_copy(update=found | task._fluffle.example_facts(task, part))


def encoding_at_site(task: Task, part: str) -> Encoding | None:
    """Returns the encoding that the task of a run with sites has in its code; None if this process
    cannot tell.

    part: the method that returns examples here, such as "test".
    """
    with (
        suppress(Exception),
        reading_context(at_site=True),
    ):  # a model is saved without its data, too
        return _facts_of_part(task, part, examples_of(task, part)).table_encoding
    return None


def facts_without_sites(plan: Plan) -> ExampleFacts:
    """Returns what the inputs of a run with sites mean, on a machine that may have no examples.
    Only the names and the encoding in the result are real.
    """
    if (columns := plan.task.columns) and has_files(columns):
        encoding = encoding_of(columns) if features_of(columns) else None
        return ExampleFacts(count=0, inputs="files", fingerprint="", encoding=encoding)
    with reading_context(at_site=True), suppress(Exception):
        task = load_task(plan)
        return _facts_of_part(task, "test", examples_of(task, "test"))
    with reading_context(at_site=True, without_files=True):
        own = load_task(plan, is_shared=False)  # a task keeps the rows that it has read
        with users_code(own):
            facts = _facts_of_part(own, "dataset", examples_of(own, "dataset"))
    return facts.model_copy(update={"summaries": {}})  # those of made-up rows
