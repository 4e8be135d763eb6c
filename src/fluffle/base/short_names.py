"""Shortens names for places with little room."""

from collections import Counter
from collections.abc import Iterable, Mapping
from unicodedata import east_asian_width


def shortened(name: str, most: int) -> str:
    """Returns the name in the width of so many Latin letters. It loses its middle, because names
    often differ only at their ends.
    """
    if sum(map(_width, name)) <= most:
        return name
    return f"{_beginning(name, most // 2)}…{_beginning(reversed(name), (most - 1) // 2)[::-1]}"


def short_labels(names: Mapping[str, str], most: int) -> list[str]:
    """Returns the shortened names. Those that would look alike end with their keys."""
    short = {key: shortened(name, most) for key, name in names.items()}
    times = Counter(short.values())
    return [
        label if times[label] == 1 else f"{shortened(names[key], most - 4)} ({shortened(key, 6)})"
        for key, label in short.items()
    ]


def _beginning(letters: Iterable[str], room: int) -> str:
    found = ""
    for letter in letters:
        room -= _width(letter)
        if room < 0:
            break
        found += letter
    return found


def _width(letter: str) -> int:
    return 2 if east_asian_width(letter) in "WF" else 1
