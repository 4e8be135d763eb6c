"""Distributed privacy. This module computes how much the sums of masked updates reveal if clients
clip their updates and add noise.

With ``[secure_aggregation]``, the aggregator sees only sum_k w_k round(s (x_k + n_k)) of a
version. The clipped update x_k has at most the length C, the noise n_k is N(0, sigma^2) in every
coordinate, and the weights w_k are whole numbers. So the noise of all clients hides each client.
The sum reveals as much about client j as one update of length 1 with Gaussian noise. The standard
deviation of this noise is

    z_vj = sigma sqrt(sum_k w_k^2 - max_{k != j} w_k^2) / (w_j C)

All versions together reveal as much as one such update whose noise has the standard deviation
(sum_v z_vj^-2)^(-1/2). Every client knows its own noise, and can remove it from the sum. The
formula therefore leaves out the noise of one other client, the one with the largest weight. So the
bound holds against the aggregator, and against any single client that sees the models. A sum
contains only counted updates, and each counted update contains its own noise. So dropouts do not
reduce the noise. If all weights are equal, z = sigma sqrt(K - 1) / C.

Each client rounds its own values, but the rounding reveals nothing more. Client k rounds a value
a_k + g_k, measured in steps of the fixed point. g_k is Gaussian with standard deviation g. The sum
G = sum_k w_k (a_k + g_k) is therefore Gaussian, too. Then sum_k w_k round(a_k + g_k) has the same
distribution as a random whole number m that depends only on G. The probability of m is B(m - G),
where B is the density of sum_k w_k u_k, with u_k uniform in [-1/2, 1/2]. Over all m, these
probabilities add up to 1. Poisson's summation formula shows that m and the sum of the rounded
values have nearly the same characteristic function:

    prod_k exp(i a_k w_k t - (g w_k t)^2 / 2) sin(w_k t / 2) / (w_k t / 2)

The differences are of the order exp(-(pi g / W)^2 / 2), where W is the largest weight. They are
negligible if g >= ``FINEST`` * W, after all weights are divided by their common factor. Kairouz,
Liu and Steinke (2021, arXiv 2102.06387) reach such a bound with discrete Gaussians.
"""

from collections.abc import Mapping
from itertools import accumulate, groupby
from math import inf, sqrt

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.aggregator.strategies.wrappers.secure_aggregation import Masked
from fluffle.schemas import Experiment
from fluffle.schemas.tables.secure_aggregation import run_scale
from fluffle.schemas.tables.update_steps import Clip, Noise

#: The smallest allowed standard deviation of a client's noise, as a multiple of (one step of the
#: fixed point * the largest weight).
FINEST = 16.0
#: The default delta of the reported epsilon.
DELTA = 1e-5

ADJACENCY = (
    "protects the data of each client from the aggregator and any single client, if all clients "
    "add noise and these data do not affect which clients train, and when"
)


def clip_norm_and_sigma(experiment: Experiment) -> tuple[float, float] | None:
    """Returns the clipping norm C and the noise's standard deviation sigma. Returns None if the run
    has no secure aggregation, or if the last two steps of an update are not clipping and noise.
    """
    match experiment.update:
        case (*_, Clip() as clip, Noise() as noise) if experiment.secure_aggregation:
            return clip.norm, noise.std
    return None


def is_rounding_safe(experiment: Experiment) -> bool:
    """Returns whether secure aggregation rounds values so finely that the rounding does not weaken
    the noise's protection.
    """
    table = experiment.secure_aggregation
    found = clip_norm_and_sigma(experiment)
    assert table is not None
    assert found is not None
    return found[1] * run_scale(table, experiment.largest_sum) >= FINEST * table.max_weight


def multipliers(ledger: LedgerReader, experiment: Experiment) -> list[float]:
    """Returns a noise multiplier for each version from 1 on. The multiplier describes this version
    and all earlier versions together.

    The multiplier belongs to the client with the weakest protection. Before the first counted
    update, the multiplier is infinite.
    """
    found = clip_norm_and_sigma(experiment)
    strategy = make_strategy(experiment)
    assert found is not None
    assert isinstance(strategy, Masked)
    norm, std = found
    rows = ledger.query(
        "SELECT version, client, examples, staleness FROM updates WHERE disposition = 'counted'"
        " AND version > 0 ORDER BY version"
    )
    told: dict[str, float] = {}
    largest = {}
    for version, counted in groupby(rows, key=lambda row: int(row[0])):
        weights = {row[1]: strategy.weight_of(row[2], row[3])[0] for row in counted}
        squares = sum(weight**2 for weight in weights.values())
        first, second, *_ = *sorted(weights.values(), reverse=True), 0, 0
        for client, weight in weights.items():
            others = squares - (second if weight == first else first) ** 2
            told[client] = told.get(client, 0.0) + (weight * norm) ** 2 / (std**2 * others)
        largest[version] = max(told[client] for client in weights)
    return multipliers_by_version(1.0, largest, ledger.latest_version())


def multipliers_by_version(z: float, largest: Mapping[int, float], versions: int) -> list[float]:
    """Returns a noise multiplier for each version from 1 on: z / sqrt(s), where s is the largest
    squared sensitivity so far. largest: the largest squared sensitivity after each version that has
    updates.
    """
    squares = accumulate((largest.get(version, 0.0) for version in range(1, versions + 1)), max)
    return [z / sqrt(s) if s else inf for s in squares]
