"""The figure that compares sites: how each version does on each site's held-out examples."""

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, PercentFormatter

from fluffle.report import style
from fluffle.report.run_data import RunData

#: This many sites have their own colour and a name in the legend. Far sites come first.
_NAMED = len(style.SERIES)


def by_site(runs: list[RunData]) -> Figure:
    """Plots the accuracy, or else the loss, at the sites of the first such run. Raises: Empty."""
    for run in runs:
        for metric in ("accuracy", "loss"):
            if any(metric in site.metrics for site in run.sites):
                return _figure(run, metric, titled=len(runs) > 1)
    has_sites = any(run.sites for run in runs)
    raise style.EmptyFigure("no site's policy shares an accuracy or a loss" if has_sites else "")


def _figure(run: RunData, metric: str, titled: bool) -> Figure:
    figure = Figure(figsize=(style.COLUMN, 2.3), layout="constrained")
    axes = figure.subplots()
    sites = sorted((s for s in run.sites if metric in s.metrics), key=lambda site: not site.far)
    for index, site in enumerate(sites):
        results = [one for one in run.site_results[site.name] if metric in one.metrics]
        looks = style.line(index) if index < _NAMED else {"color": style.GRID, "zorder": 1}
        versions = [one.version for one in results]
        values = [one.metrics[metric] for one in results]
        axes.plot(versions, values, marker="o", markersize=2.5, markevery=[0], **looks)
    axes.set_xlabel("version")
    axes.set_ylabel(f"held-out {metric}")
    axes.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    if metric == "accuracy":
        axes.yaxis.set_major_formatter(PercentFormatter(1, symbol=" %"))
    if titled:
        style.title_above(axes, run.label)
    style.legend_above(figure, [site.name for site in sites[:_NAMED]], axes.lines)
    return figure
