"""The metrics that sites have shared, as a table for ``fluffle status`` and the report."""

from collections import Counter
from collections.abc import Mapping, Sequence

from fluffle.aggregator.coordinator.site_metric_means import lifetime, mean
from fluffle.aggregator.ledger.facts.sites import Site
from fluffle.monitor.stall_diagnosis import why_rejected
from fluffle.schemas.metrics.criterion import metric_text
from fluffle.tabular.table import PrintedTable

#: The largest number of metrics that get a column.
_COLUMNS = 4


def site_table(sites: Sequence[Site]) -> PrintedTable | None:
    """Returns a row for each site, and a row with the mean of their recent metrics; None if no site
    shares metrics.
    """
    shared = [site.metrics for site in sites if site.metrics]
    if not shared:
        return None
    counts = Counter(name for metrics in shared for name in metrics)
    names = sorted(counts, key=lambda name: (name != "accuracy", name != "loss", -counts[name]))
    names = names[:_COLUMNS]
    rows = []
    for site in sites:
        version = "not shared" if site.evaluated_version is None else str(site.evaluated_version)
        held_out = f"{site.held_out:,}" if site.held_out else "–"
        rows.append([site.label, version, held_out, *_cells(site.metrics, names)])
    staying = [site for site in sites if site.metrics and not site.withdrawn]
    oldest = max((site.evaluated_version or 0 for site in staying), default=0)
    oldest -= lifetime(len(sites))
    recent = [site.metrics for site in staying if (site.evaluated_version or 0) >= oldest]
    which = "sites" if len(recent) == len(staying) else f"{len(recent)} of {len(staying)} sites"
    rows.append([f"mean of {which}", "", "", *_cells(mean(recent), names)])
    return PrintedTable.from_rows(["site", "version", "held out", *names], rows)


def _cells(metrics: Mapping[str, float], names: Sequence[str]) -> list[str]:
    return [metric_text(name, metrics[name]) if name in metrics else "–" for name in names]


def site_alerts(site: Site) -> list[str]:
    """Returns a sentence for each thing that goes wrong at a site."""
    alerts = [why_rejected(site.counted, site.reasons), site.far]
    found = [f"{site.name}: {alert}" for alert in alerts if alert]
    if site.keeps is not None:
        worse = f"version {site.version} is clearly worse on its recent rows"
        found.append(f"{site.name} still uses version {site.keeps}, because {worse}.")
    return found
