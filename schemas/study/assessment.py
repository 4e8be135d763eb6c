"""A site's result for the chosen version of a finished run.

The organiser asks with a model whose plan has ``assessed_by``, because weights may be too large for
a letter. Each of these sites answers with this letter.
"""

from __future__ import annotations

from typing import ClassVar

from pydantic import Field

from fluffle.schemas.study.letters import Letter
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.schemas.wire.field_types import (
    MAX_METRIC,
    MAX_METRICS,
    Count,
    ExampleCount,
    MetricName,
    Metrics,
    Name,
    Strict,
    Text,
)


class StandardError(Strict):
    """How much a metric would change with other patients of the same site."""

    size: float = Field(ge=0, le=MAX_METRIC)
    #: The degrees of freedom of its estimate.
    freedom: float = Field(ge=1, le=MAX_METRIC)


class Findings(Strict):
    """What a model does at one site. Whatever is missing has a reason."""

    metrics: Metrics = Field(default_factory=dict)
    why_no_metrics: Text = ""
    examples: ExampleCount = 0
    #: Whether the site only validates, and whether its task has then held out all examples.
    validates: bool = False
    is_whole: bool = False
    #: The number of the examples' groups, or of the examples if they have none.
    patients: ExampleCount | None = None
    has_groups: bool = False
    errors: dict[MetricName, StandardError] = Field(default_factory=dict, max_length=MAX_METRICS)
    why_no_errors: Text = ""
    #: Whether the model gives scores for one outcome with two classes.
    has_scores: bool = False
    #: The number of examples of class 1.
    outcomes: ExampleCount | None = None
    why_no_outcomes: Text = ""
    bins: AucBins | None = None
    why_no_bins: Text = ""


class Assessment(Letter):
    """A site's answer."""

    kind: ClassVar[str] = "assessment"

    run_id: Name
    version: Count
    #: The request's ``run_started``, which is new for each request.
    request: Count
    findings: Findings
