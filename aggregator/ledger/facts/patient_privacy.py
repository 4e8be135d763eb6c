"""Computes epsilon for runs with ``[dp_sgd]``, from the number of each client's updates.

The clients add the noise, so an update reveals as much if it is rejected as if it is counted.
"""

from collections import Counter
from functools import cache
from itertools import accumulate
from typing import Any

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas import Experiment
from fluffle.schemas.privacy_accounting import DpSgdNoise, Gaussian, dp_sgd_noise, epsilon_of

_UNITS = """
SELECT DISTINCT json_extract(facts, '$.privacy_unit')
FROM optional_facts WHERE json_valid(facts)
"""
#: A client sends a second noisy count only if its next turn has begun before the first one came.
_COUNTS = "SELECT client, COUNT(DISTINCT examples) FROM updates WHERE turn > 0 GROUP BY client"
_SEEDED = """
SELECT 1 FROM optional_facts JOIN updates USING (update_id)
WHERE turn > 0 AND client NOT GLOB '*[^0-9]*' AND json_valid(facts)
AND json_extract(facts, '$.has_secret_noise') IS NULL LIMIT 1
"""


def releases_by_client(ledger: LedgerReader) -> dict[str, Counter[Gaussian]]:
    """Returns what each client has released. Raises: UserError without dp-accounting."""
    noise = _noise(ledger.experiment)
    counts = dict(ledger.query(_COUNTS))
    arrived = ledger.arrived_updates().items()
    return {client: noise.releases(times, counts.get(client, 1)) for client, times in arrived}


def epsilons_by_version(ledger: LedgerReader, delta: float) -> list[float]:
    """Returns the largest epsilon of a client after each version from 1 on. The last one also has
    the updates that are in no version.
    """
    last = ledger.latest_version()
    trainings: Counter[str] = Counter()
    most: Counter[int] = Counter()
    for version, client in ledger.query(
        "SELECT version, client FROM updates WHERE version > 0 ORDER BY version"
    ):
        trainings[client] += 1
        most[version] = max(most[version], trainings[client])
    most[last] = max(ledger.arrived_updates().values(), default=0)
    noise = _noise(ledger.experiment)
    counts = max((number for _, number in ledger.query(_COUNTS)), default=1)
    after = cache(lambda times: epsilon_of(noise.releases(times, counts), delta) if times else 0.0)
    return [*map(after, accumulate((most[one] for one in range(1, last + 1)), max))]


def details(ledger: LedgerReader, delta: float) -> dict[str, Any]:
    """Returns the noise, a client's most trainings and each site's epsilon, for the summary."""
    sites = ledger.experiment.residents
    released = releases_by_client(ledger) if sites else {}
    by_site = {site: round(epsilon_of(released.get(site, {}), delta), 4) for site in sites}
    most = max(ledger.arrived_updates().values(), default=0)
    return {**_noise(ledger.experiment)._asdict(), "trainings": most, "epsilon_by_site": by_site}


def protects_groups(ledger: LedgerReader) -> bool:
    """Returns whether all updates have protected whole patients, and not single rows."""
    units = {unit for (unit,) in ledger.query(_UNITS)} if ledger.has_optional_facts() else set()
    return units - {None} == {"group"}


def adjacency(ledger: LedgerReader) -> str:
    """Returns what epsilon protects."""
    if protects_groups(ledger):
        return "protects each patient, that is, all rows of one group at one client"
    return "protects each row, and not each patient, because the data have no groups"


def caveats(ledger: LedgerReader) -> list[str]:
    """Returns what epsilon does not cover."""
    found = [
        (
            "epsilon covers the updates of this run, but not evaluations, statistics of the data, "
            "the columns' scales that come from them, or whether and when a client answers"
        )
    ]
    is_real = ledger.meta.get("clock") != "virtual"
    if is_real and ledger.has_optional_facts() and ledger.query(_SEEDED):
        found.append(
            "epsilon does not hold, because workers of 0.9.0 or earlier have drawn noise from the "
            "run's seed. Start a new run"
        )
    if ledger.experiment.residents:
        found.append(
            "a site's own account can be larger, because it also has other runs, and updates that "
            "have not reached this run"
        )
    return found


def _noise(experiment: Experiment) -> DpSgdNoise:
    table = experiment.planned_dp_sgd
    assert table is not None
    return dp_sgd_noise(table, experiment.training)
