"""Schedules of the clients' learning rate: over local steps, or over versions.

t is the number of earlier steps or versions. For the first ``warmup`` steps or versions, the factor
on ``training.learning_rate`` is (t + 1) / warmup. After the warm-up, the factor is::

    cosine     floor + (1 - floor) (1 + cos(pi min(1, (t - warmup) / over))) / 2
    linear     floor + (1 - floor) (1 - min(1, (t - warmup) / over))
    step       factor^floor((t - warmup) / every)
    constant   1
    listed     factors[t - warmup]
"""

import math
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator

from fluffle.schemas.table_base import Fraction, Table

#: The plan must fit into the head of a message, which has 64 KiB.
MAX_FACTORS_TEXT = 50_000


class _Schedule(Table):
    #: The length of the warm-up, in steps or versions. During the warm-up, the rate grows linearly.
    warmup: int = Field(0, ge=0, le=2**31)

    def at(self, t: int) -> float:
        """Returns the factor on the learning rate after ``t`` steps or versions."""
        if t < self.warmup:
            return (t + 1) / self.warmup
        return self._after(t - self.warmup)

    def _after(self, t: int) -> float:
        return 1.0


class Constant(_Schedule):
    """Keep the full rate after the warm-up."""

    #: The name of the schedule.
    kind: Literal["constant"]


class Cosine(_Schedule):
    """Lower the rate from its full value to a floor, along half a cosine (Loshchilov and Hutter,
    arXiv 1608.03983).
    """

    #: The name of the schedule.
    kind: Literal["cosine"]
    #: The number of steps or versions after which the rate stays at its floor.
    over: int = Field(ge=1, le=2**31)
    #: The final rate, as a share of the full rate.
    floor: Annotated[float, Field(ge=0, le=1)] = 0.0

    def _after(self, t: int) -> float:
        cosine = math.cos(math.pi * min(1.0, t / self.over))
        return self.floor + (1 - self.floor) * (1 + cosine) / 2


class Linear(_Schedule):
    """Lower the rate from its full value to a floor, along a straight line."""

    #: The name of the schedule.
    kind: Literal["linear"]
    #: The number of steps or versions after which the rate stays at its floor.
    over: int = Field(ge=1, le=2**31)
    #: The final rate, as a share of the full rate.
    floor: Annotated[float, Field(ge=0, le=1)] = 0.0

    def _after(self, t: int) -> float:
        return self.floor + (1 - self.floor) * (1 - min(1.0, t / self.over))


class StepDecay(_Schedule):
    """Multiply the rate by a factor at regular intervals, in steps or versions."""

    #: The name of the schedule.
    kind: Literal["step"]
    #: The number of steps or versions between two changes of the rate.
    every: int = Field(ge=1, le=2**31)
    #: Each change multiplies the rate by this factor.
    factor: Fraction = 0.1

    def _after(self, t: int) -> float:
        return float(self.factor ** (t // self.every))


class Listed(_Schedule):
    """Multiply the rate by a given factor for each version."""

    #: The name of the schedule.
    kind: Literal["listed"]
    #: The factor of each version, with spaces between them, as in "1 0.5 0.25". The last one also
    #: holds for all later versions. A resumed run may have further factors.
    factors: str = Field(max_length=MAX_FACTORS_TEXT)  # a list in a message has at most 64 entries

    @field_validator("factors")
    @classmethod
    def _are_numbers(cls, text: str) -> str:
        try:
            numbers = [*map(float, text.split())]
        except ValueError:
            numbers = []
        if not (numbers and all(0 <= number < math.inf for number in numbers)):
            raise ValueError('write numbers of 0 or more with spaces between them, as in "1 0.5"')
        return text

    def _after(self, t: int) -> float:
        factors = self.factors.split()
        return float(factors[min(t, len(factors) - 1)])


def differ_in_length(before: Any, now: Any) -> bool:
    """Returns whether these dumped schedules are listed, and one continues the other."""
    if not (before and now and before["kind"] == now["kind"] == "listed"):
        return False
    pairs = zip(before["factors"].split(), now["factors"].split(), strict=False)
    return before["warmup"] == now["warmup"] and all(old == new for old, new in pairs)


Schedule = Annotated[Constant | Cosine | Linear | StepDecay, Field(discriminator="kind")]
VersionSchedule = Annotated[
    Constant | Cosine | Linear | StepDecay | Listed, Field(discriminator="kind")
]
