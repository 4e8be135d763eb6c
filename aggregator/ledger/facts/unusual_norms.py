"""Finds counted updates that are always far longer than the others, or that change nothing."""

from statistics import median_low

from fluffle.aggregator.expected_norm import RANDOM_WALK
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas.codec import one_line

FAR_FACTOR = 10.0
_NAMED = 10
_LENGTHS = """
SELECT client, examples, length, AVG(length), MIN(version) FROM (
    SELECT client, examples, version, json_extract(norms, '$.trainable') AS length FROM updates
    WHERE version > 0 AND examples > 0 AND json_valid(norms)
) WHERE length > 0 GROUP BY client
"""


def is_unchanged(ledger: LedgerReader) -> bool:
    """Returns whether all counted updates are known to have the length 0."""
    longest = "SELECT MAX(json_extract(norms, '$.trainable')) FROM updates"
    ((length,),) = ledger.query(f"{longest} WHERE version > 0 AND json_valid(norms)")
    return length == 0 and not ledger.experiment.samples_secretly


def long_updates(ledger: LedgerReader) -> dict[str, float]:
    """Returns these clients, each with how many times as long its updates are in the mean.

    The first update must be far longer too. The mean alone would name every slow client, because
    the others send many short updates while they wait.
    """
    # With MIN, SQLite takes the other columns from the row of the minimum.
    rows = [] if ledger.experiment.samples_secretly else ledger.query(_LENGTHS)
    if not rows:
        return {}
    usual_examples, usual_first, usual_mean = (median_low(r[i] for r in rows) for i in (1, 2, 3))
    found = {}
    for client, examples, first, mean, _ in rows:
        limit = RANDOM_WALK.scale(FAR_FACTOR, usual_examples, examples)
        if min(first / usual_first, mean / usual_mean) > limit:
            found[one_line(client)] = mean / usual_mean
    return dict(sorted(found.items(), key=lambda pair: -pair[1])[:_NAMED])
