"""What programs rely on if they take a reader's result apart.

They pass ``(data.x, data.y)`` and still get their classes and columns matched, because each array
carries its share of the description. And they read ``test.csv`` without ``like=`` and get the
numbers of ``train.csv``, so classes are also found by the name of a file.
"""

from dataclasses import replace

from fluffle.worker.data.described_arrays import description_in
from fluffle.worker.data.description import Description
from fluffle.worker.data.nested_arrays import leaves
from fluffle.worker.data.spellings import ClassOrder, in_class_order
from fluffle.worker.type_aliases import Nested


def describe_arrays(x: Nested, y: Nested) -> Description:
    """Returns the description of a plain pair."""
    targets = description_in(y)
    each = [description_in(array) for array in (*leaves(y), *leaves(x))]
    read = next((one for one in each if one.line), targets)
    return replace(
        description_in(x),
        line=read.line,
        has_doubts=read.has_doubts,
        reading=read.reading,
        missing=read.missing,
        targets=targets.columns,
        targets_are_listed=targets.columns_are_listed,
        classes=targets.classes,
        clients=(),
        groups=next((one.groups for one in each if one.groups is not None), None),
        division=next((one.division for one in each if one.division.line), read.division),
    )


def classes_as_in_training(
    known: tuple[str, ...], own: tuple[str, ...], order: ClassOrder
) -> tuple[str, ...]:
    """Returns the classes of a test file, after those of its training file."""
    return (*known, *in_class_order({*own}.difference(known), order))
