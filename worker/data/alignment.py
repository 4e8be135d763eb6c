"""Gives examples the columns and the class numbers of the task, or of the training examples."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fluffle.base.logs import warn
from fluffle.schemas import UserError
from fluffle.worker.data import earlier
from fluffle.worker.data.data_frames import (
    as_numbers,
    coerce_numeric,
    column_names,
    columns_at,
    differences,
    matching_places,
)
from fluffle.worker.data.declared_classes import (
    columns_of,
    renumber_labels,
    select_columns,
    to_class_numbers,
)
from fluffle.worker.data.described_arrays import is_described
from fluffle.worker.data.description import Described, Description, Numbering, with_description
from fluffle.worker.data.description_diff import class_conflict, compare, refuse_differences
from fluffle.worker.data.feature_encoding import Encoded
from fluffle.worker.data.nested_arrays import (
    Examples,
    is_structured,
    leaves,
    map_structure,
    named_leaves,
)
from fluffle.worker.data.reading_context import check_may_learn
from fluffle.worker.type_aliases import Leaf, Nested

_log = logging.getLogger(__name__)

TRAINING = "the training data"


def description_of(examples: tuple[Nested, Nested]) -> Description:
    """Returns what is known about a pair (x, y)."""
    if isinstance(examples, Described) and examples.description is not None:
        return examples.description
    x, y = examples
    is_taken_apart = any(map(is_described, (*leaves(x), *leaves(y))))
    known = earlier.describe_arrays(x, y) if is_taken_apart else Description()
    return replace(known, columns=columns_of(x), targets=columns_of(y))


def has_names(examples: Examples) -> bool:
    """Returns whether anything is known by which these examples can be matched with others."""
    own = description_of(examples)
    arrays = [*leaves(examples.x), *leaves(examples.y)]
    return any([own.line, own.columns, own.targets, own.classes, *map(columns_of, arrays)])


def encoded_table_of(examples: Examples) -> Encoded | None:
    """Returns the table from which a reader has encoded exactly these inputs, if there is one."""
    own = description_of(examples)
    return own.encoded if own.encoded and own.gives(examples.x) else None


def align_examples(
    given: Examples,
    training: Examples,
    columns: tuple[str, ...] | None,
    classes: tuple[str, ...] | None,
    source: str,
) -> Examples:
    """Returns described examples that mean the same as the training examples.

    training: (None, None) if there are none. columns, classes: those that the task declares.
    """
    own = description_of(given)
    other = description_of(training)
    found = compare(own, other, source, TRAINING)
    _check_learning(own, other, source)
    refuse_differences(found, "encoding", "units")
    if classes is None:
        refuse_differences(found, "target")
    if columns is None or is_structured(given.x):
        x, y = align_columns(given, training, source)
        names = own.columns if x is given.x else other.columns
    else:
        x = select_columns(given.x, own.columns, columns, source)
        names = own.columns if x is given.x else columns
        x = as_numbers(x, f"{source}: x") if column_names(x) else x
        y = align_columns(
            with_description(None, given.y, replace(own, columns=())), training, source
        ).y
    x, y = _numeric(x), _numeric(y)
    to_learn = classes or other.classes
    if own.classes and to_learn and not is_structured(y):
        y = renumber_labels(y, own.classes, to_learn, source)
        own = replace(own, classes=to_learn)
    if classes is not None and not is_structured(y):
        y = to_class_numbers(y, classes, source)
    return with_description(x, y, replace(own, columns=names))


def _check_learning(own: Description, training: Description, source: str) -> None:
    if own.table is None:
        return
    check_may_learn(own.table, source)  # a task's file may have read it when it was imported
    if own.table is training.table and own.table.learns:
        _log.warning(
            "The encoding comes from a table that includes the examples of %s. To take it only "
            "from the training examples, divide the table with split().",
            source,
        )


def joined_description(parts: Mapping[str, Description]) -> Description:
    """Returns the description of several clients' examples, one after the other, in the columns of
    the first. Raises: UserError if they have different encodings, or if only some have groups.
    """
    first_name, first = next(iter(parts.items()))
    for name, own in parts.items():
        if own.table is not None:
            check_may_learn(own.table, name)
        refuse_differences(compare(own, first, name, first_name), "encoding")
        if (own.groups is None) != (first.groups is None):
            raise UserError(f"only one of {first_name} and {name} has groups. Give both group=.")
    if conflict := class_conflict(Numbering(name, parts[name].classes or ()) for name in parts):
        warn(_log, "%s", conflict.text)
    encoded = Encoded.joined([own.encoded for own in parts.values()])
    groups = [own.groups.astype(np.str_) for own in parts.values() if own.groups is not None]
    return Description(
        columns=first.columns,
        encoding=encoded.encoding if encoded else None,
        table=encoded.table if encoded else None,
        format=first.format,
        targets=first.targets,
        clients=tuple(parts),
        groups=np.concatenate(groups) if groups else None,
        division=first.division,
        batchings=tuple(one for own in parts.values() for one in own.batchings),
        numberings=tuple(one for own in parts.values() for one in own.numberings),
        is_repeated=any(own.is_repeated for own in parts.values()),
        identities=_of_all([own.identities for own in parts.values()]),
        signatures=_of_all([own.signatures for own in parts.values()]),
    )


def _of_all(arrays: list[Leaf]) -> Leaf:
    return None if any(array is None for array in arrays) else np.concatenate(arrays)


def align_columns(given: Examples, training: Examples, source: str) -> Examples:
    """Returns the examples with the training examples' order of columns."""
    own = description_of(given)
    other = description_of(training)
    are_listed = own.columns_are_listed or other.columns_are_listed
    x = _reordered(given.x, own.columns, other.columns, are_listed, source)
    are_listed = own.targets_are_listed or other.targets_are_listed
    y = _reordered(given.y, own.targets, other.targets, are_listed, source)
    return Examples(_each_reordered(x, training.x, source), _each_reordered(y, training.y, source))


def _each_reordered(values: Nested, training: Nested, source: str) -> Nested:
    """For a model with several inputs or outputs, each of which may be a table."""
    if not is_structured(values):
        return values
    in_training = dict(named_leaves(training, ""))
    arrays = [
        align_columns(Examples(array, None), Examples(in_training.get(name), None), source).x
        for name, array in named_leaves(values, "")
    ]
    return _with_leaves(values, arrays)


def _reordered(
    table: Leaf, names: Sequence[str], wanted: Sequence[str], are_listed: bool, source: str
) -> Leaf:
    if not (names and wanted) or (are_listed and {*names} != {*wanted}):
        return table
    places = matching_places(names, wanted, source, "dataset()")
    if places is None:
        how = "Read all files with the same features=[…]."
        if hasattr(table, "reindex"):
            how = (
                "After get_dummies, use x.reindex(columns=names, fill_value=0) on each frame, "
                "where names has the training columns of all clients."
            )
        raise UserError(f"{source} {differences(names, wanted)}, unlike the training data. {how}")
    return columns_at(table, places)


def _numeric(values: Nested) -> Nested:
    return _with_leaves(values, [*map(coerce_numeric, leaves(values))])


def _with_leaves(values: Nested, arrays: list[Leaf]) -> Nested:
    if all(new is old for new, old in zip(arrays, leaves(values), strict=True)):
        return values
    remaining = iter(arrays)
    return map_structure(lambda _: next(remaining), values)
