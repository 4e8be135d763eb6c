"""Decides whether the model is much worse at one site than at the others."""

import math
from collections.abc import Sequence
from statistics import median

from fluffle.aggregator.ledger.site_results import SiteResult
from fluffle.aggregator.strategies.evaluation_score import decision_metrics
from fluffle.schemas.metrics.criterion import metric_text

#: An accuracy is much worse if it is this much below the median of the other sites, and if the gap
#: is this many standard errors of the site's held-out examples.
ACCURACY_GAP = 0.15
STANDARD_ERRORS = 3.0
#: Without an accuracy: a loss is much worse if it is this many times the median of the other sites.
LOSS_FACTOR = 2.0


def describe_outlier(own: SiteResult, others: Sequence[SiteResult]) -> str:
    """Returns a sentence if the site's result is much worse than those of the others; else "".

    others: the newest results of the other sites up to the same version.
    """
    metrics = decision_metrics(own.metrics)
    name = "accuracy" if "accuracy" in metrics else "loss"
    values = [found[name] for one in others if name in (found := decision_metrics(one.metrics))]
    # Version 0 is not trained, so its results differ by chance.
    if name not in metrics or not values or own.version == 0:
        return ""
    usual = median(values)
    if name == "accuracy":
        is_far = usual - metrics[name] > max(ACCURACY_GAP, _sampling_error(usual, own.examples))
    else:
        is_far = metrics[name] > LOSS_FACTOR * usual > 0
    if not is_far:
        return ""
    return (
        f"version {own.version} has {name} {metric_text(name, metrics[name])} at this site, but "
        f"{metric_text(name, usual)} at the other sites (median). The site's data may have other "
        "units or labels: compare them with fluffle statistics."
    )


def _sampling_error(accuracy: float, examples: int) -> float:
    """Returns how far the accuracy on so few examples may be from its true value."""
    variance = max(0.0, accuracy * (1 - accuracy))
    return STANDARD_ERRORS * math.sqrt(variance / examples) if examples else 0.0
