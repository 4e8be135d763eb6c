"""Finds the spellings of one word, such as ``M`` and ``m``, and sorts words."""

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal

#: The order of classes whose names are numbers: 1, 2, 10 by value, and 1, 10, 2 as text.
ClassOrder = Literal["value", "text"]

#: The names that pandas gives to a column of row numbers. The first name is in files that pandas
#: saved. The second name appears when pandas reads a column without a name.
SAVED_INDEX = re.compile(r"__index_level_\d+__")
UNNAMED = re.compile(r"(?:Unnamed: \d+(?:\.\d+)*)?")

#: The part of a path that differs between a training file and its test file.
PART = re.compile(
    r"(?<![a-z])(?:train(?:ing)?|test(?:ing)?|val(?:id(?:ation)?)?|dev|eval|holdout)(?![a-z])", re.I
)
_NUMBER = re.compile(r"[-+]?[0-9]+([.][0-9]+)?")
#: The largest number of characters in a number.
_LONGEST = 100


def spelling_key(word: str) -> str:
    """Returns a form of the word that is the same for all its spellings. Spellings have the same
    form if they differ only in letter case, blanks, kinds of dashes, a final period, zeros
    that a program adds to a number or removes, or the time ``00:00`` after a date.
    """
    if word.isascii() and word.isalnum() and len(word) <= _LONGEST:  # fast for most identifiers
        return str(int(word)) if word.isdecimal() else word.lower()
    bare = " ".join(unicodedata.normalize("NFKC", word).casefold().split()).rstrip(".")
    bare = re.sub("[‐‑‒–—−]", "-", bare)
    if len(bare) <= _LONGEST:
        bare = re.sub(r"^(-?)0*(\d+)(?:\.0+)?$", r"\1\2", bare)
        bare = re.sub(r"^(-?\d+\.\d*[1-9])0+$", r"\1", bare)
    return re.sub(r"(?<=\d)[t ]00:00(?::00(?:\.0+)?)?$", "", bare)


def categories_of(counts: Mapping[str, int]) -> tuple[str, ...]:
    """Returns the most frequent spelling of each word. The order does not depend on spellings."""
    usual: dict[str, str] = {}
    for word in sorted(counts, key=lambda word: (-counts[word], word)):
        usual.setdefault(spelling_key(word), word)
    return tuple(usual[form] for form in in_class_order(usual))


def category_indices(words: Iterable[str], categories: Sequence[str]) -> list[int | None]:
    """Returns the place of each word's category; None if it has none. Another spelling counts if it
    fits only one category.
    """
    exact = {category: place for place, category in enumerate(categories)}
    similar: dict[str, int | None] = {}
    for category, place in exact.items():
        form = spelling_key(category)
        similar[form] = None if form in similar else place
    return [exact.get(word, similar.get(spelling_key(word))) for word in words]


def in_class_order(names: Iterable[str], order: ClassOrder = "value") -> tuple[str, ...]:
    """Returns the sorted names of classes."""
    names = sorted(names)
    if order == "value" and are_numbers(names):
        names.sort(key=float)
    return tuple(names)


def are_numbers(names: Iterable[str]) -> bool:
    """Returns whether each name is a plain number."""
    return all(map(_NUMBER.fullmatch, names))
