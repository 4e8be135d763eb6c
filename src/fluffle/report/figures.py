"""Each function draws runs with Matplotlib, or raises ``EmptyFigure`` with a reason."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from textwrap import wrap

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from fluffle.report.client_figures import participation, response_times, timeline
from fluffle.report.curves import by_client, progress
from fluffle.report.run_data import Ints, RunData
from fluffle.report.site_figure import by_site
from fluffle.report.style import (
    COLUMN,
    HEAT,
    INK,
    PLAIN,
    WIDTH,
    EmptyFigure,
    bar,
    colour,
    legend_above,
    legend_handles,
    line,
    marker,
    marker_positions,
    title_above,
)
from fluffle.worker.engines.model_files import saved_model, saved_shared

#: The figure of lost turns shows at most this many reasons. The less frequent reasons are added up.
_KINDS = 10
#: Up to this many runs, histograms are filled. With more runs, histograms are only outlines.
_FILLED = 4
#: Up to this staleness, each value has its own bar.
_BARS = 60
#: Up to this many classes, each cell of a confusion matrix shows its number.
_NUMBERED = 15


@dataclass(frozen=True)
class Picture:
    """A figure with its file name, title and caption."""

    name: str
    title: str
    caption: str
    draw: Callable[[list[RunData]], Figure]
    #: The runs to draw. "all": every run; the function ``draw`` combines the seeds itself.
    #: "together": all seeds of a series as one run. "first": the first seed of each series.
    #: "panels": the same, for the first series only.
    of: str = "all"


def staleness(runs: list[RunData]) -> Figure:
    """Plots, for each staleness, its share of the counted updates."""
    counted = [run.updates.staleness[run.updates.version > 0] for run in runs]
    if not any(map(len, counted)):
        raise EmptyFigure("no update has been counted yet")
    most = max(int(values.max(initial=0)) for values in counted)
    edges = np.arange(0, most + 2, max(1, -(-most // _BARS))) - 0.5
    edges = np.append(edges, edges[-1] + edges[1] - edges[0]) if edges[-1] < most else edges
    figure = Figure(figsize=(COLUMN, 2.1), layout="constrained")
    axes = figure.subplots()
    labels = []
    for index, (run, values) in enumerate(zip(runs, counted, strict=True)):
        shares = np.histogram(values, edges)[0] / max(1, len(values)) * 100
        if len(runs) <= _FILLED:
            axes.stairs(shares, edges, fill=True, color=colour(index), alpha=0.25)
        axes.stairs(shares, edges, linewidth=1.5, **line(index))
        at = marker_positions(index, len(runs), len(shares))
        middles = (edges[:-1] + edges[1:]) / 2
        axes.plot(middles[at], shares[at], color=colour(index), linestyle="", **marker(index))
        mean = values.mean() if len(values) else 0
        labels.append(f"{run.label}: {mean:.1f} on average, at most {values.max(initial=0)}")
    axes.set_xlabel("staleness (versions)")
    axes.set_ylabel("counted updates (%)")
    axes.set_xlim(-0.5, max(edges[-1], 3.5))
    axes.set_ylim(bottom=0)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    legend_above(figure, labels, legend_handles(len(runs)), columns=1)
    return figure


def confusion(runs: list[RunData]) -> Figure:
    """Plots the classes that were predicted for each true class, with a panel for each run."""
    matrices = [(run.label, run.confusion) for run in runs if run.confusion is not None]
    if not any(np.isfinite(run.evaluations.decisive).any() for run in runs):
        raise EmptyFigure("")  # the runs do not measure an accuracy
    if not matrices and all(saved_model(run.folder) or saved_shared(run.folder) for run in runs):
        raise EmptyFigure("")  # it is saved with the model, unless the task has none
    if not matrices:
        raise EmptyFigure(
            "the run has not saved its model. If that is a classifier in Keras, fluffle export DIR "
            "saves the model and counts the matrix"
        )
    columns = min(2, len(matrices))
    rows = -(-len(matrices) // columns)
    size = (WIDTH if columns == 2 else COLUMN), 3.2 * rows
    figure = Figure(figsize=size, layout="constrained")
    panels = figure.subplots(rows, columns, squeeze=False).ravel()
    for axes, (label, counts) in zip(panels, matrices, strict=False):
        _panel(axes, counts)
        if len(runs) > 1:
            title_above(axes, label)
    for axes in panels[len(matrices) :]:
        axes.set_axis_off()
    return figure


def _panel(axes: Axes, counts: Ints) -> None:
    shares = counts / np.maximum(1, counts.sum(axis=1, keepdims=True))
    axes.imshow(shares, cmap=HEAT, vmin=0, vmax=1)
    axes.grid(visible=False)
    axes.set_xlabel("predicted class")
    axes.set_ylabel("true class")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(MaxNLocator(20, integer=True))
    if len(counts) <= _NUMBERED:
        for (row, column), share in np.ndenumerate(shares):
            if counts[row, column]:
                text = f"{share * 100:.0f}"
                # White text on dark cells, black text on bright ones.
                ink = "black" if share > 0.6 else "white"
                axes.text(column, row, text, ha="center", va="center", size=6.5, color=ink)


def privacy(runs: list[RunData]) -> Figure:
    """Plots epsilon as a curve over the number of counted updates."""
    private = [(index, run) for index, run in enumerate(runs) if len(run.epsilon)]
    if not private:
        raise EmptyFigure  # most runs have no [privacy], so the page does not mention it
    figure = Figure(figsize=(COLUMN, 2.1), layout="constrained")
    axes = figure.subplots()
    for index, run in private:
        at = marker_positions(index, len(runs), len(run.epsilon))
        look = marker(index) | line(index)
        axes.step(run.versions.updates, run.epsilon, where="post", markevery=at, **look)
    axes.set_xlabel("updates counted")
    deltas = {run.privacy["delta"] for _, run in private if run.privacy}
    axes.set_ylabel("epsilon" + (f" (delta = {deltas.pop():g})" if len(deltas) == 1 else ""))
    axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    axes.xaxis.set_major_formatter(PLAIN)
    if len(runs) > 1:
        legend_above(figure, [run.label for _, run in private], list(axes.lines))
    return figure


def losses(runs: list[RunData]) -> Figure:
    """Plots turns without a counted result: dropouts, rejected messages, and failures by reason."""
    tables = [_lost(run) for run in runs]
    kinds = [kind for kind, _ in sum(tables, Counter()).most_common()]
    if not kinds:
        raise EmptyFigure("there was no dropout, no rejected message and no failure")
    if rare := kinds[_KINDS:]:
        kinds[_KINDS:] = ["other reasons"]
        for table in tables:
            table["other reasons"] = sum(table[kind] for kind in rare)
    height = 0.7 / len(runs)
    rows = len(kinds) * len(runs)
    size = COLUMN, 0.9 + max(0.28 * len(kinds), 0.19 * rows)
    figure = Figure(figsize=size, layout="constrained")
    axes = figure.subplots()
    for index, (run, table) in enumerate(zip(runs, tables, strict=True)):
        counts = [table[kind] for kind in kinds]
        places = np.arange(len(kinds)) + (index - (len(runs) - 1) / 2) * height
        bars = axes.barh(places, counts, height * 0.9, label=run.label, **bar(index))
        axes.bar_label(bars, [f"{count:,}" for count in counts], padding=3, size=8, color=INK)
    axes.set_yticks(range(len(kinds)), ["\n".join(wrap(kind, 28)) for kind in kinds])
    axes.set_ylim(len(kinds) - 0.4, -0.6)
    axes.grid(axis="y", visible=False)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, nbins=4))
    axes.xaxis.set_major_formatter(PLAIN)
    axes.margins(x=0.2)
    axes.set_xlabel("count")
    if len(runs) > 1:
        legend_above(figure, [run.label for run in runs], list(axes.containers))
    return figure


def _lost(run: RunData) -> Counter[str]:
    named = Counter({"dropouts": run.dropouts, "failed evaluations": run.failed_evaluations})
    if run.turns is not None:
        named["lost by a simulated device"] = int((run.turns.outcome == "lost").sum())
    named |= {f"rejected: {reason}": count for reason, count in run.rejected.items()}
    named |= {f"failed: {reason}": count for reason, count in run.failures.items()}
    return named


#: The captions of the curves, by their horizontal axis.
_CURVES = {
    "time": "The time of a version is when it was made, not when its evaluation ended.",
    "updates": "The number of updates that were counted in versions.",
    "bytes": "All bytes that were sent before the version was made: models to clients, and all "
    "updates, whether counted or not.",
    "cost": "Worker-hours, multiplied by their price if the experiment has a price ([cost]). Under "
    "the virtual clock, the run has as many workers as clients can train at the same time. "
    "Under the real clock, these are the hours for which the machines were held.",
}
PICTURES = (
    *(
        Picture(f"accuracy-by-{by}", f"Loss and metrics by {by}", caption, partial(progress, by=by))
        for by, caption in _CURVES.items()
    ),
    Picture(
        "accuracy-by-client",
        "Accuracy by client",
        "Each client is measured on its own test examples. For a client without test examples, the "
        "common test examples are weighted by the labels in the client's training examples. If "
        "clients keep weights, their own models are measured.",
        by_client,
    ),
    Picture(
        "by-site",
        "The model at each site",
        "Each site measures the global model on its own held-out examples. With many sites, only "
        "the first have a colour, beginning with those that are far from the others.",
        by_site,
        "first",
    ),
    Picture(
        "confusion",
        "Confusion matrix",
        "For the test examples of each true class: the percentage that the run's result assigns "
        "to each class.",
        confusion,
        "panels",
    ),
    Picture(
        "staleness",
        "Staleness",
        "The number of versions that were made while a client trained.",
        staleness,
        "together",
    ),
    Picture(
        "response-times",
        "Response time by client and version",
        "Virtual clock: the time from fetching the model to the update's arrival. Real clock: the "
        "time since the slot's last turn ended, including waiting. A cell with several updates "
        "shows their mean; a grey cell has none.",
        response_times,
        "panels",
    ),
    Picture(
        "participation",
        "Participation by client speed",
        "Clients in up to ten groups by their mean response time. A value of 1 means that the "
        "group's updates were counted as often as the average. If values become lower to the "
        "right, fast clients influence the model more.",
        participation,
        "together",
    ),
    Picture(
        "timeline",
        "Turns over time",
        "The first turns of clients, from the fastest client to the slowest. Thin lines mark "
        "versions, if there is room for them.",
        timeline,
        "panels",
    ),
    Picture(
        "privacy",
        "Privacy",
        "The privacy loss at the client that took part most often. The guarantee is (epsilon, "
        "delta)-differential privacy against an observer who sees the models. The table above "
        "says whom it protects, and under which conditions.",
        privacy,
        "first",
    ),
    Picture(
        "losses",
        "Dropouts, rejected messages, failures",
        "A dropout is a turn that returned nothing before its deadline. If a simulated device "
        "loses a turn before the end of the round, this turn is also a dropout.",
        losses,
        "together",
    ),
)
