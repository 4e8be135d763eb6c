"""Finds out whether clients have counted much less or much more than their examples."""

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.strategy_cache import HAS_CACHE
from fluffle.aggregator.strategies.effective_weights import CountedUpdate, weights_of
from fluffle.aggregator.strategies.extras import is_built_in
from fluffle.aggregator.strategies.wrappers.secure_aggregation import whole_share
from fluffle.schemas import Experiment
from fluffle.schemas.codec import one_line
from fluffle.schemas.tables.aggregation import DEFAULT
from fluffle.schemas.wire.field_types import is_site

#: A client's two shares are far apart if one is this many times the other, or if they differ by
#: this much.
FAR_FACTOR = 3.0
FAR_GAP = 0.2
#: Such clients are reported if their gaps in one direction add up to this share.
REPORTED_GAPS = 0.15
#: With fewer updates for each client, chance decides the shares.
ENOUGH_UPDATES = 3
#: With secure aggregation, ``admission.max_examples`` is reported if it gives this share of the
#: weight to the wrong clients, beyond what the rounding does with the best limit.
REPORTED_ROUNDING = 0.05


@dataclass(frozen=True)
class Imbalance:
    """The client whose share of the weight is farthest from its share of the examples."""

    client: str
    examples: float
    weight: float
    #: The cause and the remedy, as a sentence.
    advice: str

    def __str__(self) -> str:
        return (
            f"Client {self.client} has {_percent(self.examples)} of the examples, but about "
            f"{_percent(self.weight)} of the weight in the model. {self.advice}"
        )


def _percent(share: float) -> str:
    """Among a thousand clients, whole percents would show most shares as 0%."""
    return f"{share:.0%}" if share >= 0.01 else f"{100 * share:.1g}%"


def imbalance_of(ledger: LedgerReader) -> Imbalance | None:
    """Returns the run's imbalance; None if the clients have counted about as their examples do.
    The examples of a client without a counted update are not known.
    """
    experiment = ledger.experiment
    if experiment.samples_secretly:
        return None  # who took part is the secret
    if not is_built_in(experiment):
        return None  # only its author knows how it weighs
    updates = [
        CountedUpdate(*row)
        for row in ledger.query(
            "SELECT version, client, examples, staleness FROM updates"
            " WHERE disposition = 'counted' AND version > 0 AND examples > 0 ORDER BY version"
        )
    ]
    sizes = {update.client: update.examples for update in updates}
    if rounded := _of_rounding(sizes, experiment):
        return rounded
    examples = _shares(sizes)
    if len(examples) < 2 or len(updates) < ENOUGH_UPDATES * len(examples):
        return None
    remembers = HAS_CACHE in ledger.meta or bool(ledger.cache_files())
    weights = _shares(weights_of(updates, experiment, remembers))
    gaps = {c: weights[c] - examples[c] for c in examples if _are_far(weights[c], examples[c])}
    totals: defaultdict[bool, float] = defaultdict(float)
    for gap in gaps.values():
        totals[gap > 0] += abs(gap)
    if max(totals.values(), default=0.0) < REPORTED_GAPS:
        return None
    client = max(gaps, key=lambda name: (round(abs(gaps[name]), 9), -gaps[name]))
    has_too_little = gaps[client] < 0
    absence = _absence(ledger, client, updates) if has_too_little else ""
    if not absence and _is_meant_to_weigh_equally(experiment):
        return None
    advice = absence or _advice(experiment, remembers)
    return Imbalance(one_line(client), examples[client], weights[client], advice)


def _is_meant_to_weigh_equally(experiment: Experiment) -> bool:
    """Noise must hide each client alike. In cohorts, methods such as SCAFFOLD and the median define
    equal weights.
    """
    table = experiment.aggregation
    if table.strategy == DEFAULT:
        return experiment.counts_equally
    if experiment.participation.mode != "cohort" or experiment.secure_aggregation:
        return False
    if hasattr(table, "weighting"):
        return table.weighting == "uniform" and "weighting" in table.model_fields_set
    return table.strategy not in ("paced", "fedbuff", "fednova")


def _of_rounding(sizes: dict[str, float], experiment: Experiment) -> Imbalance | None:
    """Returns the imbalance that a generous ``admission.max_examples`` causes in masked sums
    with noise, whose weights cannot adapt to the largest client.
    """
    table = experiment.secure_aggregation
    by_examples = getattr(experiment.aggregation, "weighting", None) == "examples"
    if not (table and sizes and by_examples and experiment.counts_equally):
        return None
    limit, largest = experiment.admission.max_examples, max(sizes.values())
    examples = _shares(sizes)
    weights, best = (
        _shares({client: whole_share(n, most, table.max_weight) for client, n in sizes.items()})
        for most in (limit, largest)
    )
    gaps = {client: abs(weights[client] - share) for client, share in examples.items()}
    unavoidable = sum(abs(best[client] - share) for client, share in examples.items())
    if (sum(gaps.values()) - unavoidable) / 2 < REPORTED_ROUNDING:
        return None
    client = max(gaps, key=lambda name: (round(gaps[name], 9), examples[name]))
    advice = (
        f"Secure aggregation rounds the weights relative to admission.max_examples = {limit}. In a "
        f"new run, set this key to the size of the largest client, which is {largest:.0f} so far."
    )
    return Imbalance(one_line(client), examples[client], weights[client], advice)


def _shares(amounts: dict[str, float]) -> dict[str, float]:
    total = sum(amounts.values()) or 1.0
    return {client: amount / total for client, amount in amounts.items()}


def _are_far(first: float, second: float) -> bool:
    low, high = sorted((first, second))
    return high > FAR_FACTOR * low or high - low >= FAR_GAP


def _absence(ledger: LedgerReader, client: str, updates: list[CountedUpdate]) -> str:
    """Returns a sentence if the client is a site that has left, or seems to have; otherwise ""."""
    if not is_site(client):
        return ""
    own = [update.version for update in updates if update.client == client]
    end = updates[-1].version
    when = f"Its last update is in version {own[-1]} of {end}"
    if client not in ledger.experiment.residents or client in ledger.withdrawn():
        return f"{when}, and it has left the run."
    longest_pause = max(later - version for version, later in pairwise([0, *own]))
    if end - own[-1] > max(FAR_FACTOR * longest_pause, end / 2):
        return f"{when}, so it may have left. See the site's log."
    return ""


def _advice(experiment: Experiment, remembers: bool) -> str:
    name = one_line(experiment.aggregation.strategy)
    if name != DEFAULT and not experiment.counts_equally:
        return (
            f"{name} does not make up for this. With aggregation.strategy = '{DEFAULT}', each "
            "client counts by its examples."
        )
    if remembers and experiment.experiment.is_endless:
        return "A client must answer about ten times."
    if remembers:
        return (
            "A client must answer about ten times. If this one is only slow, increase "
            "experiment.versions."
        )
    cause = "In this run, a client counts by how often it answers."
    if experiment.awaits_trainings:
        return cause
    return f"{cause} If slow clients miss aggregation.deadline_s, increase or remove this key."
