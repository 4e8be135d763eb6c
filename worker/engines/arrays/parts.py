"""Compares the test examples of an ``ArrayTask`` with its training examples.

Such a task uses the readers' arrays itself, so Fluffle cannot give its classes other numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from fluffle.worker.data.origins import origin_of
from fluffle.worker.data.readings import readings_of_run
from fluffle.worker.data.same_encoding import check_same_encoding
from fluffle.worker.data.structure import Examples
from fluffle.worker.files.understood import some
from fluffle.worker.tasks.arrays import ArrayTask


def check_parts(task: ArrayTask, warn: Callable[[str], None]) -> None:
    """Warn if a class has two numbers. The task's code may still compare classes by their names.

    Raises: UserError if the inputs have two encodings.
    """
    test = _returned(task.test)
    # Without test(), evaluate() may have read any file.
    others = {name: reading.facts.classes for name, reading in readings_of_run([]).items()}
    if test.y is not None:
        others = {"test()": origin_of(test.y).classes}
    if not (origin_of(test.x).line or any(others.values())):
        return
    training = _returned(task.dataset)
    check_same_encoding(test.x, training.x, "test()")
    classes = origin_of(training.y).classes
    for source, own in others.items():
        if _differ(own, classes):
            warn(
                f"{source} numbers its classes as {some(own)}, but dataset() as {some(classes)}, "
                "so the metrics may be wrong. Read it with like=train, or both with the same "
                "classes=[…]."
            )


def _returned(method: Callable[[], Any]) -> Examples:
    """Returns the arrays as the task's own code gets them; None for each if there are none."""
    with suppress(Exception):  # whoever needs these examples gets the error
        found = method()
        return Examples(found.x, found.y) if hasattr(found, "y") else Examples(*found)
    return Examples(None, None)


def _differ(own: Sequence[str], classes: Sequence[str]) -> bool:
    """Returns whether both have a class, but at different places."""
    number_of = {name: number for number, name in enumerate(classes)}
    return any(number_of.get(name, number) != number for number, name in enumerate(own))
