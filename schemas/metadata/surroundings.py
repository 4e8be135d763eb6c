"""What the user's classes read besides their own text, in the form that a run compares."""

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pydantic import BaseModel

#: It precedes the hash of a value that is no setting, and so may follow from the run's seed.
DATA_MARK = "~"


class Draw(BaseModel, frozen=True):
    """First weights that may be random, so that an unchanged script has others at each start."""

    #: The seed of the generator, if it has one.
    seed: int | None = None
    size: int
    #: The root mean square of the values.
    scale: float

    def is_like(self, other: Draw) -> bool:
        """Returns whether one distribution can have given both. It errs once in a million times."""
        factor = math.exp(15 / self.size + 5 / math.sqrt(self.size))
        small, large = sorted((self.scale, other.scale))
        return (self.seed, self.size) == (other.seed, other.size) and large <= factor * small


@dataclass(frozen=True)
class Surroundings:
    """The values that the classes of an experiment read in this process."""

    #: By name. Several values may have one name.
    hashes: Mapping[str, Sequence[str]]
    draws: Mapping[str, Draw]
    #: The hashes of the draws that this process has seen. A notebook's cell may draw again from a
    #: generator that an earlier cell has seeded.
    drawn_here: frozenset[str]
    #: Whether the task's first weights follow from these values and the run's seed.
    fix_weights: bool

    @property
    def stored(self) -> dict[str, str]:
        """One hash for each name."""
        return {name: joined(hashes) for name, hashes in self.hashes.items()}

    def change_from(self, stored: Mapping[str, str], draws: Mapping[str, Draw]) -> str | None:
        """Returns the name of a value that differs from that of an earlier start, if one does."""
        for name, before in stored.items():
            now = self.hashes.get(name, [before])
            # Up to 0.9.0, a run has stored only one of the settings that share a name.
            if before == joined(now) or (before in now and not before.startswith(DATA_MARK)):
                continue
            old, new = draws.get(name), self.draws.get(name)
            is_chance = old and new and old.is_like(new)
            if not (is_chance and (draws[name].seed is None or before in self.drawn_here)):
                return name
        return None


def joined(hashes: Sequence[str]) -> str:
    """Returns one hash for all values of a name."""
    if len({*hashes}) == 1:
        return hashes[0]
    mark = DATA_MARK * any(one.startswith(DATA_MARK) for one in hashes)
    return mark + hashlib.sha256(" ".join(hashes).encode()).hexdigest()[:16]
