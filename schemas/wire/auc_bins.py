"""A site's held-out scores in bins, and the AUC of several sites' examples together.

The positive and the negative examples have their own bins, so that no count is small even if an
outcome is rare. A bin has no edges, which would be the scores of single examples. It has the mean
and the deviation of its scores, and counts as a normal distribution.
"""

import math
from collections.abc import Callable, Sequence
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, ValidationError

from fluffle.schemas.wire.field_types import MAX_METRIC, Metric, Strict

#: The name of the header in which the bins travel, and of the message's field.
AUC_BINS = "auc_bins"
#: With these limits, the bins fit into a header of 512 characters.
MAX_BINS = 8
_DIGITS = 4

#: The number of examples, the mean of their scores, and the standard deviation.
Bin = tuple[
    Annotated[int, Field(ge=1, le=2**40)], Metric, Annotated[float, Field(ge=0, le=MAX_METRIC)]
]
_Bins = Annotated[tuple[Bin, ...], Field(max_length=MAX_BINS)]


class AucBins(Strict):
    """The scores of one site's held-out examples."""

    yes: _Bins
    no: _Bins

    @classmethod
    def of(cls, scores: NDArray[np.float64], truth: NDArray[np.bool_], least: int) -> AucBins:
        """Returns bins of at least ``least`` examples. An outcome with fewer has one small bin."""
        bins = cls(yes=_bins(scores[truth], least), no=_bins(scores[~truth], least))
        return bins.rounded(lambda value: float(f"{value:.{_DIGITS}g}"))

    @classmethod
    def from_json(cls, text: object) -> AucBins | None:
        """Returns None for an invalid text, because a site's metrics count without its bins."""
        try:
            return cls.model_validate_json(text) if isinstance(text, str) else None
        except ValidationError:
            return None

    @property
    def smallest(self) -> int:
        """The number of examples in the smallest bin; 0 if an outcome has no examples."""
        return min(count for bins in (self.yes, self.no) for count, _, _ in bins or [(0, 0, 0)])

    @property
    def largest_number(self) -> float:
        """The largest absolute value of a mean or a deviation."""
        return max((abs(value) for _, *both in self.yes + self.no for value in both), default=0.0)

    def rounded(self, rounding: Callable[[float], float]) -> AucBins:
        """Returns these bins with rounded means and deviations."""
        yes, no = (
            tuple((count, rounding(mean), rounding(deviation)) for count, mean, deviation in bins)
            for bins in (self.yes, self.no)
        )
        return AucBins(yes=yes, no=no)


def _bins(scores: NDArray[np.float64], least: int) -> tuple[Bin, ...]:
    count = max(1, min(MAX_BINS, len(scores) // max(1, least)))
    parts = np.array_split(np.sort(scores), count)
    return tuple((len(part), float(part.mean()), float(part.std())) for part in parts if len(part))


def pooled_auc(sites: Sequence[AucBins]) -> float | None:
    """Returns how often a positive example of any site has a higher score than a negative one of
    any site. None if an outcome has no examples.
    """
    yes = np.array([one for site in sites for one in site.yes], np.float64)
    no = np.array([one for site in sites for one in site.no], np.float64)
    if not (len(yes) and len(no)):
        return None
    counts, means, deviations = no.T
    pairs = 0.0
    for count, mean, deviation in yes:
        spreads = np.maximum(np.hypot(deviation, deviations), 1e-100)  # equal scores count half
        distances = (means - mean) / (spreads * math.sqrt(2))
        pairs += count * counts @ [*map(math.erfc, distances.tolist())] / 2
    return float(pairs / (yes[:, 0].sum() * counts.sum()))
