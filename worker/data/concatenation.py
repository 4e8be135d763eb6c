"""Joins the examples of several clients, which may have several inputs or outputs."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.logs import WarnOnce
from fluffle.schemas import UserError
from fluffle.worker.data.alignment import align_columns, description_of, joined_description
from fluffle.worker.data.client_data import empty_client_warnings
from fluffle.worker.data.column_summaries import client_skew_warnings
from fluffle.worker.data.described_arrays import named_owners
from fluffle.worker.data.description import Description, with_description
from fluffle.worker.data.description_diff import class_conflict, compare, refuse_differences
from fluffle.worker.data.nested_arrays import Examples, count_examples, map_structure, named_leaves
from fluffle.worker.data.pairing import warn_about_row_order

_warn = WarnOnce(logging.getLogger(__name__), in_scripts=True)


def warn_if_pair(datasets: object, source: str) -> None:
    """Warn if the data sets that will be joined look like (training, validation)."""
    if isinstance(datasets, tuple) and len(datasets) == 2:
        _warn(
            f"{source} is a tuple of two data sets, and both are used alike, as those of two "
            "clients are. If they are for training and validation, pass only one. Otherwise, pass "
            "a list."
        )


def joined_examples(parts: Mapping[str, Examples], source: str) -> tuple[Examples, NDArray[Any]]:
    """Returns the examples of all clients, and the number of each example's client. A client
    without examples is left out.

    source: the data's name in errors. Raises: UserError if the examples do not fit together.
    """
    empty = [name for name, part in parts.items() if not count_examples(part.y)]
    parts = {name: part for name, part in parts.items() if count_examples(part.y)}
    if not parts:
        raise UserError(f"{source}: none of these clients has an example")
    for name, part in parts.items():
        warn_about_row_order(part.x, part.y, f"{source}[{name!r}]")
    first = next(iter(parts.values()))
    each = {name: description_of(part) for name, part in parts.items()}
    classes = _common_classes(each)
    whole = replace(joined_description(each), classes=classes)
    other_arrays = next(_other_arrays(parts), "")
    try:
        alike = [
            align_columns(one, first, f"{source}[{name!r}]")._asdict()
            for name, one in parts.items()
        ]
        x, y = map_structure(lambda *arrays: np.concatenate(arrays), *alike).values()
    except UserError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        conflict = class_conflict(whole.numberings)
        cause = conflict.text if conflict else other_arrays or error
        raise UserError(f"{source}: the clients' examples differ in shape ({cause})") from None
    sizes = [count_examples(part.y) for part in parts.values()]
    owners = np.repeat(np.arange(len(sizes), dtype=np.int32), sizes)
    owners = named_owners(owners, whole.clients)
    doubts = [*client_skew_warnings(whole, x, owners)]
    doubts += empty_client_warnings(empty) if source == "dataset()" else []
    doubts += [f"{other_arrays}, so the further ones are left out"] if other_arrays else []
    if doubts:
        whole = replace(whole, line=f"{source}: {'; '.join(doubts)}", has_doubts=True)
    return with_description(x, y, whole), owners


def _other_arrays(parts: Mapping[str, Examples]) -> Iterator[str]:
    """Yields a phrase for each client whose dicts have other keys than those of the first."""
    keys = {
        name: ", ".join(sorted(dict([*named_leaves(x, "x"), *named_leaves(y, "y")])))
        for name, (x, y) in parts.items()
        if isinstance(x, Mapping) or isinstance(y, Mapping)
    }
    first = next(iter(keys), "")
    for name, own in keys.items():
        if own != keys[first]:
            yield f"{name} has the arrays {own}, but {first} has {keys[first]}"


def _common_classes(each: Mapping[str, Description]) -> tuple[str, ...] | None:
    """Returns the names of the classes. Raises: UserError if clients number them differently, as
    happens when each file is read by itself and one lacks a class.
    """
    fullest = max(each, key=lambda name: len(each[name].classes or ()))
    for name, own in each.items():
        refuse_differences(compare(own, each[fullest], name, fullest), "classes")
    return each[fullest].classes or None
