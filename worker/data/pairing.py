"""Pairs the clients of two parts, and warns where data that are paired by position seem not to
belong together.
"""

import logging
from collections.abc import Mapping
from typing import Any

from fluffle.base.logs import WarnOnce
from fluffle.worker.data.nested_arrays import leaves
from fluffle.worker.type_aliases import Nested

_warn = WarnOnce(logging.getLogger(__name__), in_scripts=True)


def warn_about_row_order(x: Nested, y: Nested, source: str) -> None:
    """Warn if pandas' indexes have the same values in different orders."""
    indexes = [one.index for one in (*leaves(x), *leaves(y)) if hasattr(one, "iloc")]
    if any(_is_reordered(index, indexes[0]) for index in indexes[1:]):
        _warn(
            "the pandas indexes in x and y have the same values in different orders, but rows are "
            "paired by position. If you have shuffled or sorted only x, pass y.loc[x.index].",
            prefix=f"{source}: ",
        )


def _is_reordered(index: Any, other: Any) -> bool:
    return not index.equals(other) and [*index] != [*other] and {*index} == {*other}


def names_in_training(train: Any, test: Any) -> dict[str, str]:
    """Returns the name in the training data of each test client that has another one there.

    Both have a part for each client: in a list, a dict or ``ClientData``. Clients with names on
    both sides are paired by name. A list has none, so its clients are paired by place, unless the
    other side's names are the list's indices.
    """
    warn_about_client_lists(train, test)
    if isinstance(train, list | tuple) == isinstance(test, list | tuple):
        return {}
    has_list_of_tests = isinstance(test, list | tuple)
    listed, named = (test, train) if has_list_of_tests else (train, test)
    places = [str(place) for place in range(len(listed))]
    names = [*map(str, named if isinstance(named, Mapping) else named.clients)]
    in_list, with_names = ("test()", "dataset()") if has_list_of_tests else ("dataset()", "test()")

    def warn(how: str) -> None:
        _warn(
            f"{in_list} is a list, and the clients of {with_names} have names, so {how}. To match "
            "them by name, pass a dict for both."
        )

    if {*names} <= {*places} or {*places} <= {*names}:
        if len(names) >= len(places) and names[: len(places)] != places:
            warn(f"{in_list}[0] is matched with the client named 0, and so on")
        return {}
    is_mixed = not {*names}.isdisjoint(places)
    if len(names) != len(places):
        if not is_mixed:
            return {}  # the test clients are others
        warn(f"{len(places):,} and {len(names):,} clients cannot be matched by place")
        return dict.fromkeys(places if has_list_of_tests else names, "")
    if not (has_list_of_tests or is_mixed) and all(name.isdecimal() for name in names):
        return {}  # clients 3 to 5 test what clients 0 to 2 have learned
    # Names of test clients may mean other clients, and a reader has chosen the order itself.
    if not (has_list_of_tests and isinstance(named, Mapping)):
        warn(f"they are matched by place: {in_list}[0] with {names[0]!r}, and so on")
    pairs = (
        zip(places, names, strict=True) if has_list_of_tests else zip(names, places, strict=True)
    )
    return dict(pairs)


def warn_about_client_lists(train: object, test: object) -> None:
    """Warn if these data, which both have a part for each client, are lists of two lengths."""
    if not (isinstance(train, list | tuple) and isinstance(test, list | tuple)):
        return
    if len(train) != len(test):
        _warn(
            f"the lists of dataset() and test() have {len(train):,} and {len(test):,} clients. "
            "They are paired by position, so test()[0] gives the results of client 0. If the test "
            "clients are others, pass dicts with the clients' names."
        )
