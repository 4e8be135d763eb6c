"""How many trainings and evaluations an approval allows if a person does not name them.

The organiser asks for amounts in each version of a study. If a site approves others, these are its
*own limits*. They belong to the study, so they outlast new versions and withdrawals.
"""

from collections.abc import Iterable
from typing import NamedTuple


class Amounts(NamedTuple):
    """None: not set. In an approval, this means any number."""

    trainings: int | None = None
    evaluations: int | None = None

    def otherwise(self, others: Amounts) -> Amounts:
        """Returns these amounts, with the others in the place of those that are not set."""
        return Amounts(*(b if a is None else a for a, b in zip(self, others, strict=True)))

    def completed(self, asked: Amounts) -> Amounts:
        """Returns both amounts. With another positive number of trainings than the organiser has
        asked for, the evaluations follow it.
        """
        is_asked = self.trainings in (None, 0, asked.trainings)
        usual = asked if is_asked else Amounts(None, self.trainings)
        return self.otherwise(usual).otherwise(Amounts(None, self.trainings))

    def __str__(self) -> str:
        trainings, evaluations = ("any number of" if n is None else f"{n:,}" for n in self)
        return f"{trainings} trainings and {evaluations} evaluations"


def own_limits(approvals: Iterable[tuple[Amounts, Amounts]], usual: Amounts) -> Amounts:
    """Returns the amounts that a version takes from the approvals of its study.

    approvals: what was asked and what was allowed in each of them, the oldest first.
    usual: the version's amounts without a limit. If a person has limited only the trainings and
    has allowed all asked evaluations, the result has the usual evaluations. Otherwise they would
    follow the trainings.
    """
    own = Amounts()
    allows_asked = False
    for asked, allowed in approvals:
        following = Amounts(allowed.trainings).completed(asked).evaluations
        own = Amounts(
            _limit(own.trainings, allowed.trainings, {asked.trainings}),
            _limit(own.evaluations, allowed.evaluations, {asked.evaluations, following}),
        )
        if own.trainings is None or allowed.evaluations != asked.evaluations:
            allows_asked = False
        elif (allowed.evaluations or 0) > (following or 0):
            allows_asked = True
    return own.otherwise(Amounts(None, usual.evaluations)) if allows_asked else own


def _limit(own: int | None, allowed: int | None, usual: set[int | None]) -> int | None:
    """A person who goes back to a usual amount gives up the limit. A version that asks for no
    training says nothing about it.
    """
    if allowed not in usual:
        return allowed
    return own if allowed in (own, 0) else None
