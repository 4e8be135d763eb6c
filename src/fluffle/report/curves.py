"""Curves: metrics by time, updates, bytes or cost, with a line for each series.

For several seeds, the line is the mean, and the band or bar is one standard deviation (of the
sample) to each side. Values between two evaluations are interpolated. A run that ends before the
others keeps its last value, so that the line ends at the mean that a table shows.

A star marks the run's result on test examples, unless the curve itself ends with it.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import PolyCollection
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import LogLocator, MaxNLocator, NullLocator

from fluffle.aggregator.ledger.facts.history import TRAIN
from fluffle.base.durations import seconds_unit
from fluffle.base.sizes import bytes_unit
from fluffle.monitor.stall_diagnosis import why_no_curve
from fluffle.report import style
from fluffle.report.costs import common_currency, target_of, worker_hours
from fluffle.report.run_data import Floats, RunData
from fluffle.report.series import Series, are_groups, repeats_of, series_of
from fluffle.report.significance_tests import last_measured
from fluffle.results.baselines import ALONE, FEDERATED, POOLED
from fluffle.results.result_scope import are_comparable, meaning_of, scoped_label
from fluffle.schemas import UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.client_spread import CLIENT, GLOBAL, MEASURES, OF_GLOBAL, PERSONAL

X = Callable[[RunData], Floats]
#: Metrics in percent, which may have a target.
ACCURACIES = ("accuracy", f"{VALIDATION}accuracy")
#: The figure about differences between clients has a panel for each of these metrics.
_BY_CLIENT = {
    f"{CLIENT}accuracy_p10": "accuracy that nine of\nten clients reach",
    f"{CLIENT}accuracy_worst": "accuracy of the\nworst client",
    f"{CLIENT}accuracy_std": "standard deviation\nbetween clients",
}
#: The largest number of panels. Metrics without a panel are only in the table.
_PANELS = 3
#: With more series than this, bars at the markers show the spread, because bands would merge.
_BANDS = 3
#: The dashes of each baseline's line.
_BASELINES = {POOLED: (0, (6, 2)), ALONE: (0, (1, 1.5))}


def by_time(runs: Sequence[RunData]) -> tuple[X, str]:
    """Returns the time at which each version was made."""
    by, unit = seconds_unit(max(run.elapsed_s for run in runs))
    clocks = {run.clock for run in runs}
    clock = clocks.pop() if len(clocks) == 1 else "time (real or virtual)"
    return lambda run: run.versions.made_s / by, f"{clock} ({unit})"


def by_updates(runs: Sequence[RunData]) -> tuple[X, str]:
    """Returns the number of updates that were counted up to each version."""
    return lambda run: run.versions.updates.astype(float), "updates counted"


def by_bytes(runs: Sequence[RunData]) -> tuple[X, str]:
    """Returns the number of bytes that were sent and received up to each version."""
    by, unit = bytes_unit(max(run.versions.bytes[-1] for run in runs))
    return lambda run: run.versions.bytes / by, f"models and updates sent ({unit})"


def by_cost(runs: Sequence[RunData]) -> tuple[X, str]:
    """Returns the price up to each version; without a common currency, the hours of all workers."""
    currency = common_currency(list(runs))

    def spent(run: RunData) -> Floats:
        hours = worker_hours(run)
        table = run.experiment.cost
        return hours * table.price_per_worker_hour if currency and table else hours

    return spent, f"cost ({currency})" if currency else "worker-hours"


AXES = {"time": by_time, "updates": by_updates, "bytes": by_bytes, "cost": by_cost}


def one_metric(runs: Sequence[RunData], metric: str, by: str) -> Figure:
    """Plots one metric of all runs. Raises: UserError if no run has measured the metric."""
    measured = sorted({name for run in runs for name in run.evaluations.metrics})
    if metric not in measured:
        raise UserError(f"There is no metric {metric!r}. These runs have {', '.join(measured)}.")
    with mpl.rc_context(style.RC):
        return _figure(list(runs), [metric], *AXES[by](runs))


def progress(runs: list[RunData], by: str) -> Figure:
    """Plots all metrics by time or another of ``AXES``, with a panel for each. Raises: Empty."""
    found = curves_in(runs)[:_PANELS]
    if not found:
        raise style.EmptyFigure(why_no_curve(runs[0].experiment, runs[0].virtual))
    return _figure(runs, found, *AXES[by](runs))


def by_client(runs: list[RunData]) -> Figure:
    """Plots how the accuracy differs between clients. Raises: Empty."""
    if not any(run.evaluations.count(name) for run in runs for name in _BY_CLIENT):
        raise style.EmptyFigure("")
    return _figure(runs, [*_BY_CLIENT], *by_updates(runs))


def metrics_in(runs: Sequence[RunData]) -> list[str]:
    """Returns the names of the measured metrics, beginning with those that most runs have."""
    names = list(dict.fromkeys(name for run in runs for name in run.evaluations.names))
    return sorted(names, key=lambda n: -sum(n in run.evaluations.names for run in runs))


def curves_in(runs: Sequence[RunData]) -> list[str]:
    """Returns the metrics that a run measured more than once; if there are none, all metrics."""
    names = metrics_in(runs)
    return [name for name in names if any(run.evaluations.count(name) > 1 for run in runs)] or names


def metric_label(name: str) -> str:
    """Returns a metric's name for axes and tables, with "test" if measured on test examples."""
    part = "" if name.startswith((VALIDATION, CLIENT, PERSONAL, GLOBAL, TRAIN)) else "test "
    # A client's AUC is true, but their mean is not the AUC of all training examples.
    is_mean = name.startswith(TRAIN) and name.removeprefix(TRAIN) not in MEASURES
    return ("clients' mean " if is_mean else part) + name.replace("_", " ")


def marked_labels(series: Sequence[Series]) -> list[str]:
    """Returns the labels. If metrics describe different things, each label says which."""
    if are_comparable(one.first.measured_on for one in series):
        return [one.label for one in series]
    return [f"{one.label} ({one.first.measured_on})" for one in series]


class Band(NamedTuple):
    """A metric over the runs of a series."""

    x: Floats
    mean: Floats
    #: The standard deviation; 0 for a single run.
    spread: Floats


class Level(NamedTuple):
    """A baseline's result, which is a horizontal line: a baseline has no time and no traffic."""

    #: The place of the baseline's series.
    series: int
    kind: str
    value: float


def band(series: Series, x_of: X, name: str) -> Band:
    """Returns the curve of a metric, with its spread between the runs of a series."""
    curves = []
    for run in series.runs:
        version, y = run.evaluations.measured(name)
        if len(version):
            curves.append((x_of(run)[version], y))
    if len(series.runs) == 1 or not curves:
        x, y = curves[0] if curves else (np.zeros(0), np.zeros(0))
        return Band(x, y, np.zeros_like(y))
    low = max(x[0] for x, _ in curves)
    x = np.unique(np.concatenate([x for x, _ in curves]))
    have_common_range = all(own[-1] >= low for own, _ in curves)
    x = x[(x >= low) & have_common_range]
    values = np.array([np.interp(x, *curve) for curve in curves])
    spread = values.std(axis=0, ddof=1) if len(values) > 1 else np.zeros(len(x))
    return Band(x, values.mean(axis=0), spread)


def ends(series: Series, x_of: X, name: str) -> tuple[Floats, Floats]:
    """Returns the result of each run: x and the metric, shape (measured runs,). If the result lacks
    this metric, an earlier version stands in, but never one that the run has discarded.
    """
    found = []
    for run in series.runs:
        if (result := run.result.version) is None:
            continue
        versions, values = run.evaluations.measured(name)
        if (value := last_measured(run, name)) is not None:
            found.append((x_of(run)[result], value))
        elif (earlier := versions < result).any():
            found.append((x_of(run)[versions[earlier][-1]], values[earlier][-1]))
    x, y = np.array(found, float).reshape(-1, 2).T
    return x, y


def levels(series: Sequence[Series], name: str) -> list[Level]:
    """Returns the baselines that have this metric, as means over the seeds that have them."""
    found = []
    for index, one in enumerate(series):
        for kind in _BASELINES:
            each = [run.baselines.get(kind, {}) for run in one.runs]
            if values := [metrics[name] for metrics in each if name in metrics]:
                found.append(Level(index, kind, float(np.mean(values))))
    return found


def label_among(runs: list[RunData], metric: str) -> str:
    """Returns the metric's label in a comparison of these runs."""
    return scoped_label(metric_label(metric), metric, (run.measured_on for run in runs))


def _figure(runs: list[RunData], names: list[str], x_of: X, x_label: str) -> Figure:
    series = series_of(runs)
    labels = marked_labels(series)
    if len({len(one.runs) for one in series}) > 1:
        labels = [
            f"{label} ({len(one.runs)} {repeats_of(series)})"
            for label, one in zip(labels, series, strict=True)
        ]
    shown = labels if len(series) > 1 or are_groups(series) else []
    figure = style.NotebookFigure(
        figsize=(style.COLUMN, 0.35 + 1.75 * len(names)), layout="constrained"
    )
    panels = figure.subplots(len(names), 1, squeeze=False, sharex=True)[:, 0]
    target = target_of(runs)
    notes = []
    for axes, name in zip(panels, names, strict=True):
        unit = _unit(name)
        by = 100 if unit else 1
        drawn = []
        for index, one in enumerate(series):
            x, mean, spread = band(one, x_of, name)
            if len(x) < 2:
                drawn.append(_draw_ends(axes, *ends(one, x_of, name), by, index))
                continue
            at = style.marker_positions(index, len(series), len(x))
            axes.plot(x, mean * by, markevery=at, **style.marker(index), **style.line(index))
            if len(one.runs) > 1 and len(series) > _BANDS:
                look = {"fmt": "none", "elinewidth": 0.9, "capsize": 1.5, "capthick": 0.9}
                at_markers = (x[at], mean[at] * by, spread[at] * by)
                axes.errorbar(*at_markers, ecolor=style.colour(index), **look)
            elif len(one.runs) > 1:
                low = (mean - spread) * by
                high = (mean + spread) * by
                axes.fill_between(x, low, high, color=style.colour(index), alpha=0.14, linewidth=0)
            drawn += [mean, mean + spread]
            notes += _mark_result(axes, one, x_of, name, by, index)
        if _mark_divergence(axes, series, x_of):
            notes.append("A cross marks where a run has diverged.")
        for index, kind, value in levels(series, name):
            axes.axhline(value * by, color=style.colour(index), **_look_of(kind))
            drawn.append(np.array([value]))
        axes.set_ylabel(_BY_CLIENT.get(name, label_among(runs, name)) + unit)
        axes.set_xlim(left=0)
        axes.xaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10]))
        axes.xaxis.set_major_formatter(style.PLAIN)
        if name in ACCURACIES and target is not None:
            _mark(axes, target)
        _scale(axes, name, np.concatenate(drawn))
    panels[-1].set_xlabel(x_label)
    handles = style.legend_handles(len(shown))
    if kinds := [*dict.fromkeys(level.kind for name in names for level in levels(series, name))]:
        shown = [*(shown or [FEDERATED]), *kinds]
        handles = style.legend_handles(len(series))
        handles += [Line2D([], [], color=style.MUTED, **_look_of(kind)) for kind in kinds]
    if shown:
        style.legend_above(figure, shown, handles)
    if are_groups(series):
        has_bands = any(isinstance(drawn, PolyCollection) for drawn in panels[0].collections)
        spreads = "bands" if has_bands else "bars"
        notes.insert(0, f"Means over {repeats_of(series)}; {spreads} show ± 1 standard deviation.")
    if MEASURES.keys() & names and (meaning := meaning_of(run.measured_on for run in runs)):
        notes.append(meaning)
    if notes:
        style.note_below(figure, " ".join(dict.fromkeys(notes)))
    return figure


def _mark_result(
    axes: Axes, series: Series, x_of: X, name: str, by: float, index: int
) -> list[str]:
    """Draw the star of a curve, if it has one. Returns the sentences that explain it."""
    tested = name.removeprefix(VALIDATION)
    x, y = ends(series, x_of, tested)
    is_earlier = any(run.has_earlier_result for run in series.runs)
    is_news = is_earlier or name != tested
    is_test = series.first.measured_on == OF_GLOBAL and not tested.startswith((TRAIN, PERSONAL))
    if not (len(x) and is_news and is_test):
        return []
    axes.scatter(x.mean(), y.mean() * by, 36, style.colour(index), marker="*", zorder=3)
    which = ["A run's result is its best version, and not its last."] * is_earlier
    return ["Stars show the results on test examples.", *which]


def _mark_divergence(axes: Axes, series: Sequence[Series], x_of: X) -> bool:
    """Draw a cross at the top for each run that has diverged. Returns whether there is one."""
    crosses = [
        (x_of(run).take(run.diverged_at, mode="clip"), style.colour(index))
        for index, one in enumerate(series)
        for run in one.runs
        if run.diverged_at is not None
    ]
    for x, colour in crosses:
        axes.axvline(x, color=colour, linestyle=":", marker="X", markevery=[1], clip_on=False)
    return bool(crosses)


def _look_of(baseline: str) -> dict[str, Any]:
    return {"linestyle": _BASELINES[baseline], "linewidth": 1.0}


def _unit(name: str) -> str:
    """Returns the unit of an accuracy on an axis. Other metrics have none."""
    sources = f"(?:{VALIDATION}|{CLIENT}|{PERSONAL}|{GLOBAL}|{TRAIN})*"
    if re.fullmatch(f"{sources}accuracy_(std|spread)", name):
        return " (points)"
    return " (%)" if re.fullmatch(f"{sources}accuracy(_worst|_p10|_mean)?", name) else ""


def _draw_ends(axes: Axes, x: Floats, y: Floats, by: float, index: int) -> Floats:
    """Draw a metric that was measured only once in each run: a point for the mean over the seeds,
    and one standard deviation to each side. Returns the mean.
    """
    if not len(x):
        return y
    spread = {"xerr": x.std(ddof=1), "yerr": y.std(ddof=1) * by} if len(x) > 1 else {}
    look = {**style.marker(index), "color": style.colour(index), "elinewidth": 1.0, **spread}
    axes.errorbar([x.mean()], [y.mean() * by], **look)
    return np.array([y.mean()])


def _mark(axes: Axes, target: float) -> None:
    """Draw a line at the target, with its label above it."""
    axes.axhline(target * 100, color=style.MUTED, linewidth=0.9, linestyle=(0, (2, 2)), zorder=0.5)
    axes.annotate(
        f"target {target * 100:.4g} %",
        xy=(0, target * 100),  # curves come from below, so there is room at the left
        xycoords=("axes fraction", "data"),
        xytext=(2, 1),
        textcoords="offset points",
        color=style.MUTED,
        size=7,
        ha="left",
        va="bottom",
    )


def _scale(axes: Axes, name: str, values: Floats) -> None:
    """Scale the axis, so that it shows all values."""
    values = values[np.isfinite(values)]
    if not len(values):
        return
    if name in ("loss", f"{VALIDATION}loss"):
        if values.min() > 0 and values.max() > 5 * values.min():
            axes.set_yscale("log")
            # A panel has room for about eight labels.
            steps = (1, 2, 5) if values.max() < 200 * values.min() else (1,)
            axes.yaxis.set_major_locator(LogLocator(subs=steps, numticks=7))
            axes.yaxis.set_minor_locator(NullLocator())
    elif name in ACCURACIES and 0 <= values.min() <= values.max() <= 1:
        low, high = axes.get_ylim()
        axes.set_ylim(max(0.0, low), min(high, 100 + (100 - low) * 0.02))
    axes.yaxis.set_major_formatter(style.PLAIN)
