"""Headers as typed values. ``headers`` and ``verdict_headers`` say what each one means.

A number is None if its header is missing or holds no number.

A received model is handed on together with its decoded headers.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

import fluffle.schemas.wire.headers as names
from fluffle.schemas.messages import ModelOrder, model_order
from fluffle.schemas.wire.verdict_headers import ANSWERED, verdicts_in


@dataclass(frozen=True)
class ModelHeaders:
    """What the headers of a model tell a site."""

    run_id: str
    order: ModelOrder
    max_staleness: int | None
    resumed_from: int | None
    best_follows: bool
    best_version: int | None
    best_is_result: bool
    has_failed: bool
    #: By the update's id.
    verdicts: Mapping[str, str]
    #: For ``answered_in``, which needs the plan's sites, too.
    answered_marks: str

    @classmethod
    def of(cls, headers: Mapping[str, int | str]) -> Self:
        """Raises: as ``order``. Ports return no model without an order."""
        named = headers.get("run_id")
        run_id = named if isinstance(named, str) else ""
        return cls(
            run_id=run_id,
            order=model_order(headers),
            max_staleness=_number(headers.get(names.MAX_STALENESS)),
            resumed_from=_number(headers.get(names.RESUMED_FROM)),
            best_follows=names.BEST_FOLLOWS in headers,
            best_version=_number(headers.get(names.BEST_VERSION)),
            best_is_result=names.BEST_IS_RESULT in headers,
            has_failed=names.FAILED in headers,
            verdicts=verdicts_in(run_id, headers),
            answered_marks=str(headers.get(ANSWERED, "")),
        )

    @property
    def result_version(self) -> int | None:
        """For a last version: the run's result, or None as long as a later message must name it."""
        return self.best_version if self.best_is_result else self.order.version

    def is_too_stale(self, staleness: int) -> bool:
        """Returns whether the aggregator rejects an update that is so many versions old."""
        return self.max_staleness is not None and staleness > self.max_staleness


def lost_version_in(headers: Mapping[str, int | str]) -> int | None:
    """Returns the version that a site's answer or event reports as lost."""
    return _number(headers.get(names.LOST_VERSION))


def _number(value: int | str | None) -> int | None:
    return value if isinstance(value, int) else None
