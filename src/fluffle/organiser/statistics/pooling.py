"""Combines the statistics that sites have sent, and finds columns that differ between sites.

Pooled values are computed only from numbers that the sites have sent, so they reveal nothing more.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from fluffle.schemas.metadata.table_encoding import ColumnSummary
from fluffle.schemas.study.statistics import ColumnStatistics, Statistics
from fluffle.worker.data.description_diff import outliers


@dataclass(frozen=True)
class Spread:
    """The values of one column at one site, or at several."""

    count: int
    mean: float
    deviation: float


@dataclass(frozen=True)
class Total:
    """The sum of a count over sites."""

    count: int
    #: Whether a site has withheld its count, so that the true sum may be larger.
    is_partial: bool

    @classmethod
    def of(cls, counts: Sequence[int | None]) -> Total:
        """Returns the sum of these counts. A withheld count is None."""
        return cls(sum(count or 0 for count in counts), None in counts)


@dataclass(frozen=True)
class PooledColumn:
    """One column over all sites that have it."""

    name: str
    is_target: bool
    by_site: dict[str, ColumnStatistics]
    missing: Total
    #: For each site that has sent a mean.
    spreads: dict[str, Spread]

    @property
    def withheld_at(self) -> list[str]:
        """The sites that tell nothing about the column. An answer does not show whether too few
        examples have a value, or whether the policy keeps the column back.
        """
        return [site for site, one in self.by_site.items() if one.count is one.mean is None]

    @property
    def spread(self) -> Spread | None:
        """The spread of the values of all these sites together; None if no site has sent one."""
        parts = self.spreads.values()
        count = sum(part.count for part in parts)
        if not count:
            return None
        mean = sum(part.count * part.mean for part in parts) / count
        squares = sum(part.count * (part.deviation**2 + (part.mean - mean) ** 2) for part in parts)
        return Spread(count, mean, math.sqrt(squares / count))


class PooledStatistics:
    """The statistics of all sites that have answered."""

    def __init__(self, answers: Mapping[str, Statistics]) -> None:
        self.answers = answers
        self.examples = sum(answer.examples for answer in answers.values())
        names = dict.fromkeys(name for answer in answers.values() for name in answer.classes)
        self.classes = {
            name: Total.of([answer.classes.get(name) for answer in answers.values()])
            for name in names
        }
        found: dict[tuple[str, bool], dict[str, ColumnStatistics]] = {}
        for site, answer in answers.items():
            for column in answer.columns:
                found.setdefault((column.name, column.is_target), {})[site] = column
        self.columns = [self._pooled(*key, by_site) for key, by_site in found.items()]

    def inputs(self) -> list[PooledColumn]:
        """Returns the columns of the model's inputs, in order. The result is empty if the sites do
        not have the same columns in the same order.
        """
        return [one for one in self.columns if not one.is_target] if self._has_one_order() else []

    def differences(self) -> Iterator[str]:
        """Yields a sentence for each column that differs at a site."""
        if not self._has_one_order():
            yield (
                "The sites do not have the same columns in the same order, or two columns have one "
                "name. Write columns = […] in the task."
            )
        for column in self.columns:
            yield from map(str, outliers(column.name, _summaries(column)))
            if 0 < len(column.withheld_at) < len(column.by_site):
                yield (
                    f"{column.name} is withheld at {', '.join(column.withheld_at)}: it is almost "
                    "always empty there, or the policy does not let it leave."
                )

    def _has_one_order(self) -> bool:
        orders = {tuple(one.name for one in answer.columns) for answer in self.answers.values()}
        return all(len(order) == len(self.columns) for order in orders) and len(orders) == 1

    def _pooled(
        self, name: str, is_target: bool, by_site: dict[str, ColumnStatistics]
    ) -> PooledColumn:
        spreads = {
            site: Spread(one.count or self.answers[site].examples, one.mean, one.deviation)
            for site, one in by_site.items()
            if one.mean is not None and one.deviation is not None
        }
        missing = Total.of([one.missing for one in by_site.values()])
        return PooledColumn(name, is_target, by_site, missing, spreads)


def _summaries(column: PooledColumn) -> dict[str, ColumnSummary]:
    found = {site: ColumnSummary(**vars(spread)) for site, spread in column.spreads.items()}
    for site, one in column.by_site.items():
        if one.encoded and (words := one.encoded.categories):
            found[site] = ColumnSummary(count=sum(words.values()), words=words)
    return found
