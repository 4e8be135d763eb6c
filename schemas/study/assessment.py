"""A site's result for the chosen version of a finished run."""

from typing import ClassVar

from pydantic import Field

from fluffle.schemas.study.letters import Letter
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.schemas.wire.field_types import (
    MAX_METRIC,
    MAX_METRICS,
    Count,
    ExampleCount,
    Metric,
    MetricName,
    Metrics,
    Name,
    Strict,
    Text,
)

#: After the name of an overlap such as the Dice, these name the ratios of wrong scans.
MISSED = "_missed"
FALSE_FINDINGS = "_false_findings"
#: After the same name: whether the model has marked anything. Only a single scan has this metric.
PREDICTED = "_predicted"


class StandardError(Strict):
    """How much a metric would change with other patients of the same site."""

    size: float = Field(ge=0, le=MAX_METRIC)
    #: The degrees of freedom of its estimate.
    freedom: float = Field(ge=1, le=MAX_METRIC)


class Ratio(Strict):
    """The sums from which a ratio and its error follow, also with those of other patients."""

    numerator: float = Field(ge=0, le=MAX_METRIC)
    denominator: float = Field(ge=0, le=MAX_METRIC)
    #: About how many patients add to the denominator.
    patients: ExampleCount
    #: The sums of r², rd and d² over patients, with a patient's denominator d and residual r.
    #: Squares of the numerators would lose the variance when they are rounded.
    products: tuple[Metric, Metric, Metric]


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
    ratios: dict[Text, Ratio] = Field(default_factory=dict, max_length=2 * MAX_METRICS)
    why_no_ratios: Text = ""


class Assessment(Letter):
    """Findings as stored audit logs and the disclosure report have them."""

    kind: ClassVar[str] = "assessment"

    run_id: Name
    version: Count
    request: Count
    findings: Findings
