"""Random search: settings drawn from ranges and lists (Bergstra and Bengio, JMLR 13, 2012).

Each draw depends only on its number and on the experiment's seed. If you increase the number of
draws, the earlier draws stay the same.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fluffle.config.python_arguments import Source, resolve
from fluffle.schemas import UserError
from fluffle.sweeps.plan import MAX_RUNS, Grid

#: Significant digits of a drawn number. Folder names and tables show all of these digits.
_DIGITS = 4
#: After so many draws for each found setting, further draws are unlikely to find a new one.
_TRIES = 50


@dataclass(frozen=True)
class Range:
    """An interval from which ``fl.sweep(random=…)`` draws the values of a key.

    If both limits are of the type ``int``, only whole numbers are drawn.

    Args:
        low: The smallest possible value.
        high: The largest possible value.
        log: Whether to draw evenly on a logarithmic scale, which is useful for learning rates.

    Raises:
        UserError: If ``low`` is not below ``high``, or a logarithmic range does not begin above 0.

    Example:
        >>> import fluffle as fl
        >>> fl.Range(0.001, 0.1, log=True)
        Range(low=0.001, high=0.1, log=True)
    """

    low: float
    high: float
    log: bool = False

    def __post_init__(self) -> None:
        """Raises: UserError if the range is empty or not valid."""
        if not (math.isfinite(self.low) and math.isfinite(self.high) and self.low < self.high):
            raise UserError(
                f"A range must go from a smaller to a larger number, not {self.low}..{self.high}."
            )
        if self.log and self.low <= 0:
            raise UserError(f"A logarithmic range must begin above 0, not {self.low}..{self.high}.")

    def draw(self, rng: np.random.Generator) -> float:
        """Draw a number."""
        whole = isinstance(self.low, int) and isinstance(self.high, int)
        low, high = (self.low - 0.5, self.high + 0.5) if whole else (self.low, self.high)
        if self.log:
            value = math.exp(rng.uniform(math.log(low), math.log(high)))
        else:
            value = rng.uniform(low, high)
        if whole:
            return min(max(round(value), int(self.low)), int(self.high))
        return min(max(float(f"{value:.{_DIGITS}g}"), self.low), self.high)


def resolve_grid(
    source: Source,
    grid: Grid | Mapping[str, Sequence[Any] | Range],
    random: int | None,
    overrides: Mapping[str, Any],
) -> Any:
    """Returns the grid, or settings drawn from it."""
    if random is not None:
        values = grid.items() if isinstance(grid, Mapping) else ()
        lists = {key: choices for key, choices in values if not isinstance(choices, Mapping)}
        if len(lists) < len(grid):
            raise UserError("A random search needs a dict with values for each key.")
        return sample_settings(lists, random, resolve(source, overrides).experiment.experiment.seed)
    if isinstance(grid, Mapping) and any(isinstance(v, Range) for v in grid.values()):
        raise UserError(
            "The grid contains a range. Also say how many random settings to try, for example "
            "random=20."
        )
    return grid


def sample_settings(
    grid: Mapping[str, Sequence[Any] | Range], count: int, seed: int
) -> list[dict[str, Any]]:
    """Choose this many different settings at random from ranges and lists."""
    if count < 1:
        raise UserError(f"random={count}: the number must be at least 1")
    if not grid:
        raise UserError(
            "A random search needs values to choose from. Give a range or a list for each key."
        )
    if count > MAX_RUNS:
        raise UserError(f"random={count:,}: a sweep can have at most {MAX_RUNS:,} runs")
    found: dict[str, dict[str, Any]] = {}
    attempt = 0
    while len(found) < count:
        if attempt > _TRIES * (len(found) + 1):
            raise UserError(
                f"These ranges have only about {len(found)} different settings, fewer than "
                f"random={count}."
            )
        rng = np.random.default_rng([seed, attempt])
        drawn = {
            key: values.draw(rng) if isinstance(values, Range) else _one_of(key, values, rng)
            for key, values in grid.items()
        }
        found.setdefault(repr(drawn), drawn)
        attempt += 1
    return [*found.values()]


def _one_of(key: str, values: Sequence[Any], rng: np.random.Generator) -> Any:
    if isinstance(values, str | bytes) or not len(values):
        raise UserError(f"{key}: give a range or a list of values")
    return values[int(rng.integers(len(values)))]
