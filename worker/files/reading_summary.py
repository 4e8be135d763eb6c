"""Composes the line that reports how Fluffle has read a file: ``ClientData.understood``."""

from collections.abc import Iterable, Sequence

#: The number of warnings that a line shows if there are many.
_DOUBTS = 6
#: The count of unused files ends here, because a folder of tables may also hold a whole archive.
MAX_UNUSED = 100_000


def line(source: object, facts: Iterable[str], left_out: Iterable[str] = ()) -> str:
    """Returns one line that describes how a source was read, such as ``people.csv: 150 rows; 4
    features; left out: id``. This line is the value of ``ClientData.understood``.

    left_out: everything that training does not use, such as the column ``id`` or empty rows.
    """
    parts = list(facts)
    if unused := ", ".join(left_out):
        parts.append(f"left out: {unused}")
    return " ".join(f"{source}: {'; '.join(parts)}".split())  # cells may have several lines


def condense_warnings(doubts: Iterable[str]) -> tuple[str, ...]:
    """Returns each warning once. If there are many: the first ones, and how many follow."""
    distinct = [*dict.fromkeys(doubts)]
    if len(distinct) <= _DOUBTS + 1:
        return tuple(distinct)
    return (*distinct[:_DOUBTS], f"{len(distinct) - _DOUBTS:,} more warnings")


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Returns ``1 row`` or ``1,200 rows``. The default plural is the singular with an s."""
    word = singular if count == 1 else plural or f"{singular}s"
    return f"{count:,} {word}"


def format_names(names: Sequence[str], limit: int = 8) -> str:
    """Returns at most ``limit`` names with commas between them, and the number of the others."""
    if len(names) <= limit:
        return ", ".join(names)
    return f"{', '.join(names[: limit - 1])} and {len(names) - limit + 1:,} others"


def format_classes(classes: Sequence[str], what: str = "") -> str:
    """Returns the number that stands for each class, such as ``2 classes: cat = 0, dog = 1``.

    what: a word, such as ``folder``, before each class whose name begins with a digit.
    """
    named = [
        f"{what} {name} = {number}".strip() if name[:1].isdigit() else f"{name} = {number}"
        for number, name in enumerate(classes)
    ]
    return f"{format_count(len(named), 'class', 'classes')}: {format_names(named, 20)}"


def format_skipped(names: Sequence[str]) -> list[str]:
    """Returns the names of left-out files. If there are many: their number, and some names."""
    if len(names) <= 8:
        return [*names]
    bound = "at least " if len(names) >= MAX_UNUSED else ""
    return [f"{bound}{len(names):,} files ({format_names(names)})"]
