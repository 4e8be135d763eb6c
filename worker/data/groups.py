"""Decides which examples belong to the same patient, device or author."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import numpy as np

from fluffle.schemas import UserError
from fluffle.schemas.tensors import Array
from fluffle.worker.data.missing_cells import may_be_missing
from fluffle.worker.data.spellings import spelling_key

#: How ``spelling_key`` spells a missing value.
_NO_NAMES = {"", "nan", "none", "null", "<na>", "na", "n/a", "nat", "?", "-"}
#: Stands between a client and the name of a group that only this client has.
_WITHIN = "\x1f"
#: Among so many groups, one that is so many times as large as each other one is doubtful.
_MANY = 10
_LARGER = 3
MERGED = "count as one patient"


@dataclass(frozen=True)
class _Numbering:
    """The different cells of a column of groups, and the names that they spell. Both are sorted."""

    spellings: Array
    names: Array
    #: The place of each example's spelling, and of each spelling's name.
    spelling_of: Array
    name_of: Array
    #: Which names stand for a missing value.
    is_gap: Array

    @property
    def places(self) -> Array:
        """The place of each example's name."""
        return np.take(self.name_of, self.spelling_of)

    @cached_property
    def is_doubtful(self) -> Array:
        """Which spellings may stand for a missing value."""
        return np.array([may_be_missing(cell.strip()) for cell in self.spellings.tolist()], bool)


def qualify_groups(groups: Array, owners: Array, clients: Sequence[str]) -> Array:
    """Returns names that differ between the clients."""
    whose = np.take(clients, owners) if clients else np.asarray(owners, np.str_)
    return np.char.add(np.char.add(whose, _WITHIN), groups.astype(np.str_))


def own_name(name: str) -> str:
    """Returns the name that a group has in its client's data."""
    return name.rpartition(_WITHIN)[2]


def numbered_groups(groups: Array) -> tuple[Array, Array]:
    """Returns the groups' names, and each example's place among them. ``007``, ``7`` and ``7.0``
    are one name, because a spreadsheet turns one into the other.
    """
    numbering = _numbered(groups)
    if numbering.is_gap.any():
        row = np.argmax(numbering.is_gap[numbering.places])
        cell = own_name(str(groups[row]))
        raise UserError(f"example {row + 1:,} has no group, but {cell!r}. {_remedy(cell)}.")
    return numbering.names, numbering.places


def names_a_group(name: str) -> bool:
    """Returns whether ``numbered_groups`` takes this name."""
    return spelling_key(own_name(name)) not in _NO_NAMES


def _numbered(groups: Array) -> _Numbering:
    cells = groups if groups.dtype.kind in "iuU" else groups.astype(np.str_)
    return _numbered_cells(cells.tobytes(), cells.dtype)


@lru_cache(maxsize=1)
def _numbered_cells(content: bytes, dtype: np.dtype[Any]) -> _Numbering:
    """A reader, a split and their warnings ask about the same column, one after the other. The key
    is its content, because users may change the array in between.
    """
    # Numbers become text only after this, because text takes much longer to sort.
    cells, cell_of = np.unique(np.frombuffer(content, dtype), return_inverse=True)
    spellings, place = np.unique(cells.astype(np.str_), return_inverse=True)
    pieces = (spelling.rpartition(_WITHIN) for spelling in spellings.tolist())
    forms = [client + mark + spelling_key(name) for client, mark, name in pieces]
    names, name_of = np.unique(forms, return_inverse=True)
    is_gap = np.array([own_name(name) in _NO_NAMES for name in names.tolist()], bool)
    return _Numbering(spellings, names, place[cell_of], name_of, is_gap)


def are_same(groups: Array, others: Array) -> bool:
    """Returns whether each example has the same name in both."""
    if groups is others:
        return True
    first, second = _numbered(groups), _numbered(others)
    return np.array_equal(first.names[first.places], second.names[second.places])


def count_groups(groups: Array) -> int:
    """Returns the number of groups, however their names are spelt."""
    return len(_numbered(groups).names)


def count_common(groups: Array, others: Array) -> int:
    """Returns the number of groups that are in both."""
    first, second = (numbered_groups(one)[0].tolist() for one in (groups, others))
    if all(_WITHIN in name for name in first + second):
        return len({*first} & {*second})
    return len({*map(own_name, first)} & {*map(own_name, second)})


def doubtful_cells(groups: Array) -> Array:
    """Returns the examples' cells that may stand for a missing value, as text."""
    numbering = _numbered(groups)
    of_examples = numbering.spelling_of
    return np.take(numbering.spellings, of_examples[numbering.is_doubtful[of_examples]])


def missing_group_warnings(groups: Array) -> Iterator[str]:
    """Yields a warning for each name that may stand for a missing value, such as #N/A."""
    for cell in np.unique(doubtful_cells(groups)).tolist():
        yield f"{cell} is read as a group. Does such an example have none? {_remedy(cell)}"


def merged_group_warnings(groups: Array) -> Iterator[str]:
    """Yields a warning if a group has two spellings, as ``3.1`` and ``3.10`` may be two people.

    They stay one group: as two, a single person would have twice the effect that DP-SGD allows.
    """
    numbering = _numbered(groups)
    if len(merged := np.flatnonzero(np.bincount(numbering.name_of) > 1)):
        spellings = numbering.spellings[numbering.name_of == merged[0]]
        first, second, *_ = map(own_name, spellings.tolist())
        more = f" ({len(merged):,} patients have several spellings)" if len(merged) > 1 else ""
        yield (
            f"{first!r} and {second!r} {MERGED}{more}. If this is right, use one spelling. "
            "Otherwise, let the identifiers differ in more than letter case and a number's zeros, "
            "as P3.1 and P3.10 do"
        )


def group_size_warnings(groups: Array) -> Iterator[str]:
    """Yields a warning if the largest group may be the examples that have no identifier."""
    places = _numbered(groups).places
    counts = np.bincount(places)
    if len(counts) < _MANY:
        return
    second, largest = np.sort(counts)[-2:].tolist()
    if largest > max(_MANY, _LARGER * second):
        cell = own_name(str(groups[np.argmax(places == counts.argmax())]))
        yield (
            f"the group {cell!r} has {largest:,} examples, and no other has more than {second:,}. "
            f"Is it the cell of an example without a group? {_remedy(cell)}"
        )


def shared_group_warnings(groups: Array, owners: Array) -> Iterator[str]:
    """Yields a warning if several clients have the same name of a group."""
    places = _numbered(groups).places
    # Each name gets the owner of one of its examples.
    owner_of = np.zeros(len(places), owners.dtype)
    owner_of[places] = owners
    if shared := len(np.unique(places[owners != owner_of[places]])):
        yield (
            f"several clients have the same names of groups ({shared:,}), and each name counts as "
            "one group. If each client numbers its own, give the reader or ClientData "
            "shared_groups=False. To confirm, give it shared_groups=True"
        )


def _remedy(cell: str) -> str:
    return f"Give it one, or leave it out; in a reader, with drop_rows_with={{COLUMN: [{cell!r}]}}"
