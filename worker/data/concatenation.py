"""Joins the examples of several clients, which may have several inputs or outputs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.data.alignment import align_columns, description_of, joined_description
from fluffle.worker.data.column_summaries import client_skew_warnings
from fluffle.worker.data.description import Description, with_description
from fluffle.worker.data.description_diff import compare, refuse_differences
from fluffle.worker.data.nested_arrays import Examples, count_examples, map_structure
from fluffle.worker.data.reader_log import JOURNAL


def joined_examples(parts: Mapping[str, Examples], source: str) -> tuple[Examples, NDArray[Any]]:
    """Returns the examples of all clients, and the number of each example's client.

    source: the data's name in errors. Raises: UserError if the examples do not fit together.
    """
    first = next(iter(parts.values()))
    each = {name: description_of(part) for name, part in parts.items()}
    batchings = tuple(one for own in each.values() for one in own.batchings)
    whole = replace(joined_description(each), classes=_common_classes(each), batchings=batchings)
    try:
        alike = [
            align_columns(one, first, f"{source}[{name!r}]")._asdict()
            for name, one in parts.items()
        ]
        x, y = map_structure(lambda *arrays: np.concatenate(arrays), *alike).values()
    except UserError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(f"{source}: the clients' examples differ in shape ({error})") from None
    sizes = [count_examples(part.y) for part in parts.values()]
    owners = np.repeat(np.arange(len(sizes), dtype=np.int32), sizes)
    JOURNAL.origins.add(whole, owners=owners)
    if doubts := "; ".join(client_skew_warnings(whole, x, owners)):
        whole = replace(whole, line=f"{source}: {doubts}", has_doubts=True)
    return with_description(x, y, whole), owners


def _common_classes(each: Mapping[str, Description]) -> tuple[str, ...] | None:
    """Returns the names of the classes. Raises: UserError if clients number them differently, as
    happens when each file is read by itself and one lacks a class.
    """
    fullest = max(each, key=lambda name: len(each[name].classes or ()))
    for name, own in each.items():
        refuse_differences(compare(own, each[fullest], name, fullest), "classes")
    return each[fullest].classes or None
