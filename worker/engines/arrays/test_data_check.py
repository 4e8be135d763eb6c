"""Compares the test examples of an ``ArrayTask`` with its training examples.

Such a task uses the readers' arrays itself, so Fluffle cannot give its classes other numbers.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from fluffle.schemas import UserError
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.description import Description
from fluffle.worker.data.description_diff import compare, refuse_differences
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.data.stored_readings import readings_of_run
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.task import examples_of, read_for


def check_parts(task: ArrayTask, warn: Callable[[str], None]) -> None:
    """Warn if a class has two numbers. The task's code may still compare classes by their names.

    Raises: UserError if the inputs have two encodings.
    """
    test = _returned(task.test)
    # A single value for each example may be its position in the task's own data.
    if len(getattr(test.x, "shape", ())) > 1 and test.y is not None:
        task._fluffle.own_test = test
    # Without test(), evaluate() may have read any file.
    readings = readings_of_run(read_for(task).files.values()).items()
    others = {name: Description(classes=one.facts.classes) for name, one in readings}
    if test.y is not None:
        others = {"test()": description_of(test)}
    if not any(own.line or own.classes for own in others.values()):
        return
    training = description_of(_returned(task.dataset))
    if test.y is not None:
        with suppress(UserError):  # for the run's description and checks; see the warnings below
            examples_of(task, "test")
    for source, own in others.items():
        found = compare(own, training, source, "dataset()")
        refuse_differences(found, "encoding")
        is_same_target = {*(own.classes or ())} & {*(training.classes or ())}
        for difference in found:
            if difference.aspect != "classes" or is_same_target:
                warn(str(difference))


def _returned(method: Callable[[], Any]) -> Examples:
    """Returns the arrays as the task's own code gets them; None for each if there are none."""
    with suppress(Exception):  # whoever needs these examples gets the error
        found = method()
        if isinstance(found, ClientData | Examples):
            return found.examples if isinstance(found, ClientData) else found
        return Examples(found.x, found.y) if hasattr(found, "y") else Examples(*found)
    return Examples(None, None)
