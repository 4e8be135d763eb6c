"""The one comparison of two descriptions, for all places where data meet.

The caller decides which aspects it refuses, of which it warns, and which it can match by name.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import ColumnEncoding, ColumnSummary
from fluffle.worker.data.description import Description, Numbering
from fluffle.worker.data.spellings import are_numbers, spelling_key

Aspect = Literal["encoding", "units", "columns", "target", "classes", "values"]

#: A column differs if its mean is this many deviations from the other one, besides this many
#: standard errors; or if one deviation is this many times the other.
SHIFT = 1.0
STANDARD_ERRORS = 3.0
SPREAD_FACTOR = 3.0
#: Fewer values show neither a deviation nor that a category is absent.
MIN_VALUES = 10
#: A category with this share of one table's rows is expected in the other table.
_FREQUENT = 0.2
#: Classes whose numbers are 0 and 1 in every file.
_BITS = {("no", "yes"), ("n", "y"), ("false", "true"), ("non", "oui")}
_REMEDIES: dict[Aspect, str] = {
    "encoding": "Read one table first, and the others with like=train in place of features=, "
    "categories=, fill=, missing=, mark_missing= and standardize=. If you have split() the "
    "training examples again, use test.encoded_like(train).",
    "units": "Use the same units.",
    "columns": "Read all files with the same features=[…].",
    "target": "Read all files with the same classes=[…].",
    "classes": "Read it with like=train, or all files with the same classes=[…].",
}


class Mismatch(NamedTuple):
    """One way in which two descriptions disagree. As text, it ends with the usual remedy."""

    aspect: Aspect
    sentence: str

    def __str__(self) -> str:
        return f"{self.sentence} {_REMEDIES.get(self.aspect, '')}".rstrip()


def compare(own: Description, other: Description, name: str, other_name: str) -> list[Mismatch]:
    """Returns the differences in all that both descriptions know."""
    phrases: dict[Aspect, str | None] = {
        "encoding": _compare_encodings(own, other, other_name),
        "units": _compare_units(own, other, other_name),
        "columns": _compare_columns(own, other, other_name),
        "target": _compare_targets(own, other),
        "classes": _compare_classes(own, other, other_name),
    }
    found = [Mismatch(aspect, f"{name}{text}.") for aspect, text in phrases.items() if text]
    for column, summary in own.summaries.items():
        if column in other.summaries and (
            text := _compare_values(summary, other.summaries[column], other_name)
        ):
            found.append(Mismatch("values", f"{column} differs at {name}: {text}"))
    return found


def refuse_differences(differences: Iterable[Mismatch], *aspects: Aspect) -> None:
    """Raises: UserError for the first difference in one of these aspects."""
    for difference in differences:
        if difference.aspect in aspects:
            raise UserError(str(difference))


class ClassConflict(NamedTuple):
    """Two data sets whose labels mean different classes."""

    text: str


def class_conflict(
    numberings: Iterable[Numbering], declared: tuple[str, ...] | None = None
) -> ClassConflict | None:
    """Returns the first conflict, if any. declared: the task's own names of the classes.

    It is never refused: a script may have corrected the labels, and clients may have own classes.
    """
    distinct: dict[object, Numbering] = {}
    for one in numberings:
        distinct.setdefault(one.classes, one)
    ordered = sorted(distinct.values(), key=lambda one: -len(one.classes))
    task = Numbering("the task", declared or ())
    by_name = {name: (number, task) for number, name in enumerate(task.classes)}
    for own in ordered:
        for number, name in enumerate(own.classes):
            known, other = by_name.setdefault(name, (number, own))
            if known == number:
                if name.casefold() == ordered[0].classes[number].casefold():
                    continue
                other = ordered[0]
            first, second = (Description(classes=one.classes) for one in (own, other))
            return ClassConflict(
                f"{own.source}{_compare_classes(first, second, other.source)}. Unless you have "
                "corrected the labels, or the clients have their own classes, give all data the "
                "same list of classes, or the same folders, even if some stay empty (ImageFolder "
                "then needs allow_empty=True)."
            )
    return None


def outliers(column: str, by_client: Mapping[str, ColumnSummary]) -> Iterator[Mismatch]:
    """Compares each client's column with that of the median client, which one wrong one is not."""
    ranked = sorted(by_client, key=lambda one: (by_client[one].mean, sorted(by_client[one].words)))
    each = {client: Description(summaries={column: by_client[client]}) for client in ranked}
    for client in ranked:
        typical = ranked[(len(ranked) - 1) // 2]
        yield from compare(each[client], each[typical], client, typical)


def _compare_encodings(own: Description, other: Description, other_name: str) -> str | None:
    if any(one.encoding is None and one.units is None for one in (own, other)):
        return None
    differing = sorted({column.name for column in _encoded(own) ^ _encoded(other)})
    if not differing:
        return None
    return (
        f" has another encoding than {other_name}, such as other categories or means, in "
        f"{_listed(differing)}"
    )


def _encoded(description: Description) -> set[ColumnEncoding]:
    columns = description.encoding.columns if description.encoding else ()
    columns = tuple(one.model_copy(update={"range": None}) for one in columns)  # changes no input
    return {column for column in columns if column != ColumnEncoding(name=column.name)}


def _compare_units(own: Description, other: Description, other_name: str) -> str | None:
    if own.units is None or other.units is None or own.units == other.units:
        return None
    return (
        f": the file has {_listed(own.units) or 'no units'}, but the file of {other_name} has "
        f"{_listed(other.units) or 'no units'}"
    )


def _compare_columns(own: Description, other: Description, other_name: str) -> str | None:
    names, others = ([*map(str.casefold, one.columns)] for one in (own, other))
    if not (names and others) or names == others:
        return None
    what = "its columns in the order" if sorted(names) == sorted(others) else "the columns"
    return f" has {what} {_listed(own.columns)}, but {other_name} has {_listed(other.columns)}"


def _compare_targets(own: Description, other: Description) -> str | None:
    if own.classes is None or other.classes is None or bool(own.classes) == bool(other.classes):
        return None
    classes = own.classes or other.classes
    in_folders = bool(own.classes) and are_numbers(classes)  # pictures in folders 0, 1, 2
    if in_folders or tuple(map(str.casefold, classes)) in _BITS or not (own.line and other.line):
        return None
    return f": the targets are the classes {_listed(classes)} in one file, but numbers in the other"


def _compare_classes(own: Description, other: Description, other_name: str) -> str | None:
    names, others = own.classes or (), other.classes or ()
    if names[: len(others)] == others[: len(names)]:
        return None
    return f" numbers its classes as {_listed(names)}, but {other_name} as {_listed(others)}"


def _compare_values(own: ColumnSummary, other: ColumnSummary, other_name: str) -> str | None:
    if own.words or other.words:
        extra, lacking = _only_in(own, other), _only_in(other, own)
        # With one word each, the column describes the client itself.
        if not (extra and lacking) or len(own.words) == len(other.words) == 1:
            return None
        words = f"it has {_listed(extra)}, but {other_name} has {_listed(lacking)}"
        return f"{words}. Are the codes the same?"
    if not _is_far(own, other):
        return None
    return (
        f"mean {own.mean:g} ± {own.deviation:g}, but {other.mean:g} ± {other.deviation:g} at "
        f"{other_name}.{_hint(own, other)}"
    )


def _only_in(own: ColumnSummary, other: ColumnSummary) -> list[str]:
    """Returns the frequent words that the other column lacks."""
    known = {*map(spelling_key, other.words)}
    least = max(_FREQUENT * own.count, MIN_VALUES / 2)
    return sorted(
        word for word, n in own.words.items() if n >= least and spelling_key(word) not in known
    )


def _is_far(own: ColumnSummary, other: ColumnSummary) -> bool:
    if other.count < MIN_VALUES or (own.is_binary and other.is_binary):
        return False
    narrow, wide = sorted((own.deviation, other.deviation))
    by_chance = STANDARD_ERRORS / math.sqrt(max(1, min(own.count, other.count)))
    is_shifted = abs(own.mean - other.mean) > (SHIFT + by_chance) * other.deviation
    return is_shifted or (own.count >= MIN_VALUES and wide > SPREAD_FACTOR * narrow)


def _listed(names: Iterable[str]) -> str:
    return printable(", ".join(names), 200)


def _hint(own: ColumnSummary, typical: ColumnSummary) -> str:
    """Returns a question about the unit if mean and deviation differ by a similar factor."""
    factor = own.mean / typical.mean if typical.mean else 0.0
    if not (factor and typical.deviation):
        return ""
    is_scaled = 2 / 3 < own.deviation / typical.deviation / factor < 3 / 2
    if not is_scaled or 2 / 3 < factor < 3 / 2:
        return ""
    rounded = float(f"{max(factor, 1 / factor):.2g}")
    size = "larger" if factor > 1 else "smaller"
    return f" The values are about {rounded:g} times {size}: is the unit the same?"
