"""Estimates how much weight each client has had in the versions of a built-in strategy.

The estimate needs no tensors, so it leaves out what a strategy decides by them, such as clipping.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter
from statistics import fmean
from typing import NamedTuple

from fluffle.aggregator.strategies.arithmetic.staleness_weights import StalenessParameters, constant
from fluffle.aggregator.strategies.methods.paced import MAX_GAIN, Pace, PacedParameters
from fluffle.schemas import Experiment

#: With balanced, this last part of the versions decides where the model ends.
_DECISIVE = 0.25
#: A client is large with this share of the examples, and rare if others answer this many times as
#: often. Such a client needs several answers to undo what the others have done without it.
LARGE_SHARE = 0.2
_RARE = 3
_ENOUGH_ANSWERS = 10


class CountedUpdate(NamedTuple):
    """An update in a version."""

    version: int
    client: str
    examples: float
    staleness: int


#: Returns the weight of each update of one version.
_Rule = Callable[[Sequence[CountedUpdate]], list[float]]


def weights_of(
    updates: Sequence[CountedUpdate], experiment: Experiment, remembers: bool
) -> dict[str, float]:
    """Returns each client's weight. updates: in the order of their versions. remembers: whether
    the strategy has stored arrays for its clients.
    """
    if remembers:
        return _remembered(updates, is_balanced=experiment.aggregation.strategy == "balanced")
    rule = _rule_of(updates, experiment)
    weights: defaultdict[str, float] = defaultdict(float)
    for _, group in groupby(updates, attrgetter("version")):
        buffer = list(group)
        for update, weight in zip(buffer, rule(buffer), strict=True):
            weights[update.client] += weight
    return weights


def _remembered(updates: Sequence[CountedUpdate], is_balanced: bool) -> dict[str, float]:
    """A remembered delta counts in every version. Only balanced weighs by examples."""
    end = updates[-1].version + 1
    by_client: defaultdict[str, list[CountedUpdate]] = defaultdict(list)
    for update in updates:
        by_client[update.client].append(update)
    if not is_balanced:
        return {client: end - own[0].version for client, own in by_client.items()}
    all_examples = sum(own[-1].examples for own in by_client.values())
    weights = {}
    for client, own in by_client.items():
        first, last = own[0], own[-1]
        versions = end - max(first.version, (1 - _DECISIVE) * end)
        weights[client] = last.examples * versions
        is_rare = _RARE * len(own) < len(updates) / len(by_client)
        if is_rare and last.examples >= LARGE_SHARE * all_examples:
            weights[client] *= min(1.0, len(own) / _ENOUGH_ANSWERS)
    return weights


def _rule_of(updates: Sequence[CountedUpdate], experiment: Experiment) -> _Rule:
    table = experiment.aggregation
    is_cohort = experiment.participation.mode == "cohort"
    if isinstance(table, PacedParameters) and not is_cohort:
        return _paced_rule(updates, table, experiment)
    if experiment.has_rounds:  # the divisor is that of a usual round, whatever a version has
        return lambda buffer: [1.0 if experiment.counts_equally else u.examples for u in buffer]
    if table.strategy == "fedfix":
        return lambda buffer: [1.0 + update.staleness for update in buffer]
    s = table.s if isinstance(table, StalenessParameters) else constant
    weighting = getattr(table, "weighting", None)
    by_examples = weighting == "examples" or table.strategy in ("balanced", "fednova")

    def rule(buffer: Sequence[CountedUpdate]) -> list[float]:
        sizes = [update.examples if by_examples else 1.0 for update in buffer]
        total = sum(sizes)
        return [n * s(update.staleness) / total for n, update in zip(sizes, buffer, strict=True)]

    return rule


def _paced_rule(
    updates: Sequence[CountedUpdate], table: PacedParameters, experiment: Experiment
) -> _Rule:
    """The weights of paced, as if its running means had always been those of the whole run."""
    paced = table.paced(experiment)
    versions = updates[-1].version
    staleness = fmean(update.staleness for update in updates)
    pace = Pace(MAX_GAIN, len(updates) / versions, staleness=staleness, version=versions)

    def weight_of(update: CountedUpdate) -> float:
        return paced.share(pace, update.staleness) * (update.examples if paced.sees_updates else 1)

    lap = sum(map(weight_of, updates)) / versions * (staleness + 0.5) / MAX_GAIN

    def rule(buffer: Sequence[CountedUpdate]) -> list[float]:
        weights = [weight_of(update) for update in buffer]
        divisor = max(sum(weights), lap)
        return [weight / divisor for weight in weights]

    return rule
