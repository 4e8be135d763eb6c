"""Reads the ledger's facts about each site in ``participation.residents``.

Each site has a user on the broker with the site's name. So the ledger can count rejected messages
by sender.
"""

import json
from dataclasses import dataclass, field
from functools import cache

from fluffle.aggregator.coordinator.suspects import SENDS_CHANGE
from fluffle.aggregator.ledger.facts.result import result_version
from fluffle.aggregator.ledger.facts.underperforming_sites import describe_outlier
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.site_results import SiteResult

_IN_USE = """
SELECT client, base_version, json_extract(facts, '$.version_in_use')
FROM updates JOIN optional_facts USING (update_id) WHERE json_valid(facts)
AND updates.rowid IN (SELECT MAX(rowid) FROM updates GROUP BY client)
"""


@dataclass
class Site:
    """The ledger's facts about one site."""

    name: str
    counted: int = 0
    #: The number of the site's updates that are in the open buffer, or that were not used because
    #: the run ended.
    others: int = 0
    failed: int = 0
    rejected: int = 0
    #: The rejected messages by reason.
    reasons: dict[str, int] = field(default_factory=dict)
    #: The base version of the site's newest recorded update.
    version: int | None = None
    #: When the ledger last recorded a message from the site, in seconds since 1970.
    seen_at: float | None = None
    #: The newest version whose metrics the site has shared, and these metrics.
    evaluated_version: int | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    #: The number of the site's held-out examples; 0 if it is not known.
    held_out: int = 0
    #: If this site is far from the others, as by its results: a sentence that says so.
    far: str = ""
    #: Whether the site has withdrawn. Its metrics are then in no mean.
    withdrawn: bool = False
    #: The older version that the site still uses, because ``version`` is clearly worse there.
    keeps: int | None = None

    @property
    def label(self) -> str:
        """The site's name in a table."""
        return f"{self.name} (withdrawn)" if self.withdrawn else self.name


def sites(ledger: LedgerReader) -> list[Site]:
    """Returns all sites, in the order of ``participation.residents``. The result is empty if the
    run has no sites.
    """
    tables = json.loads(ledger.meta["experiment"])
    listed = (tables.get("participation") or {}).get("residents") or []
    validators = (tables.get("task") or {}).get("validators") or []
    found = {name: Site(name) for name in listed if name not in validators}
    if not found:
        return []
    pruned = ledger.pruned.updates
    for name, counted, others, base, made_at in ledger.query(
        "SELECT u.client, SUM(u.disposition = 'counted'), SUM(u.disposition != 'counted'),"
        " MAX(u.base_version), MAX(v.made_at)"
        " FROM updates u LEFT JOIN versions v ON v.version = u.version"
        " WHERE u.client GLOB '*[^0-9]*' GROUP BY 1"
    ):
        if (site := found.get(name)) is not None:
            site.counted = counted + pruned.get(name, 0)
            site.others = others
            site.version = base
            _update_last_seen(site, made_at)
    for name, times, at in ledger.query(
        "SELECT client, TOTAL(times), MAX(at) FROM failures GROUP BY 1"
    ):
        if (site := found.get(name)) is not None:
            site.failed = int(times)
            _update_last_seen(site, at)
    for name, reason, times, at in ledger.query(
        "SELECT sender, reason, TOTAL(times), MAX(at) FROM rejections WHERE reason != 'unused'"
        " GROUP BY 1, 2"
    ):
        if (site := found.get(name)) is not None:
            site.rejected += int(times)
            site.reasons[reason] = int(times)
            _update_last_seen(site, at)
    for name, base, in_use in ledger.query(_IN_USE) if ledger.has_optional_facts() else ():
        if name in found and in_use is not None and in_use < base:
            found[name].keeps = in_use
    for name in ledger.withdrawn():
        found[name].withdrawn = True
    if ledger.has_site_results():
        _add_results(ledger, found)
    if ledger.meta.get("status") != "running":  # until then, the leader says this itself
        for name in found.keys() & ledger.meta.get("send_change", "").split():
            found[name].far = f"It {SENDS_CHANGE}."
    return list(found.values())


def _add_results(ledger: LedgerReader, found: dict[str, Site]) -> None:
    @cache
    def newest_until(version: int) -> dict[str, SiteResult]:
        return {name: one for name in found for one in ledger.site_results(name, version, 1)}

    for name, result in newest_until(result_version(ledger)).items():
        site = found[name]
        site.evaluated_version = result.version
        site.metrics = result.metrics
        site.held_out = result.examples
        others = [one for other, one in newest_until(result.version).items() if other != name]
        site.far = describe_outlier(result, others)


def results_since(
    ledger: LedgerReader, site: str, version: int
) -> dict[int, tuple[float, dict[str, float]]]:
    """Returns a site's metrics from this version on, by version, each with the version's time in
    seconds since the run began.
    """
    if not ledger.has_site_results():
        return {}
    rows = ledger.query(
        "SELECT version, elapsed_s, metrics FROM site_results JOIN versions USING (version)"
        " WHERE site = ? AND version >= ? ORDER BY version",
        site,
        version,
    )
    return {version: (elapsed_s, json.loads(metrics)) for version, elapsed_s, metrics in rows}


def first_versions(ledger: LedgerReader, after: int = -1) -> dict[str, int]:
    """Returns for each site the first version that contains one of its updates. Sites that the
    experiment no longer lists are included. after: only later versions count.
    """
    return dict(
        ledger.query(
            "SELECT client, MIN(version) FROM updates"
            " WHERE version > ? AND client GLOB '*[^0-9]*' GROUP BY 1",
            after,
        )
    )


def first_versions_of_editions(ledger: LedgerReader, after: int) -> list[tuple[str, int, int]]:
    """Returns each site and edition in the versions after this one, with the first version that
    contains such an update, the oldest first.
    """
    if not ledger.has_optional_facts():
        return []
    return ledger.query(
        "SELECT client, json_extract(facts, '$.data_edition') AS edition, MIN(version)"
        " FROM updates JOIN optional_facts USING (update_id)"
        " WHERE version > ? AND json_valid(facts) AND edition IS NOT NULL GROUP BY 1, 2 ORDER BY 3",
        after,
    )


def _update_last_seen(site: Site, at: float | None) -> None:
    if at is not None:
        site.seen_at = max(at, site.seen_at or 0.0)
