"""What a sweep's tuning has chosen, as its plan stores it and as captions say it."""

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fluffle.config.differences import format_value
from fluffle.results.completion import PLAN


@dataclass(frozen=True)
class Choice:
    """The tuning of one row of a sweep's table. All keys are TABLE.KEY."""

    #: The row's name. It is empty if the sweep compares nothing.
    label: str
    #: The settings that were not tuned.
    settings: dict[str, Any]
    grid: dict[str, list[Any]]
    #: The best combination of the grid; None if all have failed.
    values: dict[str, Any] | None
    #: What the values are best for, such as "the highest accuracy at the end".
    aim: str = ""
    #: The number of combinations that have failed.
    failed: int = 0
    #: Whether the aim is the time to a target that no combination has reached.
    missed_target: bool = False

    def __str__(self) -> str:
        if self.values is None:
            text = "all combinations failed"
        else:
            text = ", ".join(self._said(key, value) for key, value in self.values.items())
            if self.failed:
                text += f"; {self.failed} combination{'s' * (self.failed > 1)} failed"
            if self.missed_target:
                text += "; none reached the target, so the result at the end decided"
        return f"{self.label}: {text}" if self.label else text

    def short(self, key: str) -> str:
        """Returns the key without its table, unless another tuned key has the same name."""
        names = [other.rpartition(".")[2] for other in self.grid]
        name = key.rpartition(".")[2]
        return name if names.count(name) == 1 else key

    def _said(self, key: str, value: Any) -> str:
        tried = self.grid[key]
        # Only numbers have an order. A better value may lie beyond the smallest or the largest.
        are_numbers = len(tried) > 1 and all(type(one) in (int, float) for one in tried)
        edge = " (at the grid's edge)" if are_numbers and value in (min(tried), max(tried)) else ""
        listed = ", ".join(map(format_value, tried))
        return f"{self.short(key)} = {format_value(value)} from {{{listed}}}{edge}"


@dataclass(frozen=True)
class TunedValues:
    """The choices of a sweep that tunes."""

    #: The seeds of the tuning runs.
    seeds: Sequence[int]
    #: The number of runs that follow the tuning.
    repeats: int
    #: Empty until all tuning runs have ended.
    choices: Sequence[Choice] = ()

    @classmethod
    def stored(cls, entry: Mapping[str, Any]) -> TunedValues:
        """Read the entry ``tuning`` of a plan."""
        return cls(entry["seeds"], entry["repeats"], [Choice(**one) for one in entry["choices"]])

    def __str__(self) -> str:
        aims = " or ".join(dict.fromkeys(one.aim for one in self.choices if one.aim))
        seeds = f"seed{'s' * (len(self.seeds) > 1)} {seeds_text(self.seeds)}"
        how = f"Tuned on validation examples with {seeds}{f' for {aims}' if aims else ''}"
        if len(self.choices) == 1 and not self.choices[0].label:
            return f"{how}: {self.choices[0]}."
        return " ".join(f"{sentence}." for sentence in (how, *self.choices))


def seeds_text(seeds: Iterable[int]) -> str:
    """Returns seeds as a caption names them: "42 to 44", or "1, 5"."""
    ordered = sorted(seeds)
    are_in_order = len(ordered) > 1 and ordered[-1] - ordered[0] == len(ordered) - 1
    return f"{ordered[0]} to {ordered[-1]}" if are_in_order else ", ".join(map(str, ordered))


def tuning_caption(folders: Iterable[Path]) -> str:
    """Returns sentences on how the settings of these runs were tuned; nothing if they were not."""
    by_sweep: dict[Path, set[str]] = {}
    for folder in map(Path.resolve, folders):
        by_sweep.setdefault(folder.parent, set()).add(folder.name)
    found = (_tuning_of(sweep / PLAN, names) for sweep, names in by_sweep.items())
    return " ".join(str(one) for one in found if one and one.choices)


def _tuning_of(plan: Path, folders: set[str]) -> TunedValues | None:
    with suppress(OSError, ValueError, KeyError, TypeError):  # no sweep that tunes
        stored = json.loads(plan.read_text(encoding="utf-8"))
        tuned = TunedValues.stored(stored["tuning"])
        shown = [run["settings"] for run in stored["runs"] if run["folder"] in folders]
        # A method without a choice has no row, and the caption says why.
        choices = [c for c in tuned.choices if c.values is None or c.settings | c.values in shown]
        return replace(tuned, choices=choices)
    return None
