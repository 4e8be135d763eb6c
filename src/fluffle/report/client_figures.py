"""Figures that compare clients: their speed, counted updates and turns."""

import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import LogNorm, Normalize
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, NullFormatter
from numpy.typing import NDArray

from fluffle.base.durations import seconds_unit
from fluffle.base.short_names import short_labels
from fluffle.report import style
from fluffle.report.run_data import Floats, Ints, RunData, TurnTimes

#: The most rows and columns of a heat map. With more clients or versions, several share a cell.
_ROWS = 80
_COLUMNS = 60
#: Up to this many clients, the axis shows their names.
_NAMED = 24
#: The height of a row with a name, in inches.
_NAMED_ROW = 0.125
#: The most letters of a name, which leave the axes two thirds of a figure.
_NAME = 16
#: The largest number of lanes, turns and versions in a timeline.
_LANES = 24
_TURNS = 300
_VERSIONS = 60
_GROUPS = 10
#: With more runs than this, bars would be too thin, so participation is drawn as lines.
_SIDE_BY_SIDE = 4


def response_times(runs: list[RunData]) -> Figure:
    """Plots response times as heat maps: base versions on x, clients from fast to slow on y."""
    shown = [run for run in runs if len(run.updates.client)]
    if not shown:
        raise style.EmptyFigure("no update has arrived yet")
    maps = [_cells(run) for run in shown]
    values = np.concatenate([cells[np.isfinite(cells)] for cells, _ in maps])
    low = float(values.min())
    high = float(values.max())
    skewed = low > 0 and high > 10 * low
    norm = LogNorm(low, high) if skewed else Normalize(0, high or 1)
    highest = 2.6 if len(shown) < 3 else 1.7  # several panels have to fit on a page
    heights = [0.7 + _NAMED_ROW * len(who) if len(who) <= _NAMED else highest for _, who in maps]
    figure = Figure(figsize=(style.COLUMN, sum(heights) + 0.5), layout="constrained")
    panels = figure.subplots(len(shown), 1, squeeze=False, height_ratios=heights)[:, 0]
    for axes, run, (cells, who) in zip(panels, shown, maps, strict=True):
        last = run.updates.base_version.max() + 1
        image = axes.imshow(
            np.ma.masked_invalid(cells),
            aspect="auto",
            interpolation="nearest",
            cmap=style.HEAT,
            norm=norm,
            extent=(-0.5, last - 0.5, len(cells) - 0.5, -0.5),
        )
        axes.set_facecolor(style.NOTHING)
        if len(runs) > 1:
            style.title_above(axes, run.label)
        _name_rows(axes, who, figure_labels(run))
        axes.grid(visible=False)
        axes.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    cohort = all(run.experiment.participation.mode == "cohort" for run in shown)
    panels[-1].set_xlabel("round" if cohort else "version that the client trained on")
    bar = figure.colorbar(
        image,  # pyright: ignore[reportPossiblyUnboundVariable]
        ax=list(panels),
        pad=0.015,
        aspect=18 * len(shown),
    )
    bar.set_label("response time (s)")
    if skewed:
        minor = style.PLAIN if high < 30 * low else NullFormatter()
        bar.ax.yaxis.set_minor_formatter(minor)
    bar.ax.yaxis.set_major_formatter(style.PLAIN)
    bar.outline.set_visible(False)
    if bar.solids is not None:
        bar.solids.set_rasterized(True)
    return figure


def participation(runs: list[RunData]) -> Figure:
    """Plots the counted updates per client (mean = 1) in groups, from fast to slow clients."""
    shares = [_participation(run) for run in runs]
    if not any(len(share) > 1 for share, _ in shares):
        raise style.EmptyFigure("fewer than two clients have a counted update")
    figure = Figure(figsize=(style.COLUMN, 2.1), layout="constrained")
    axes = figure.subplots()
    width = 0.8 / len(runs)
    groups = max(len(share) for share, _ in shares)
    for index, (share, _) in enumerate(shares):
        places = (np.arange(len(share)) + 0.5) * groups / max(1, len(share)) + 0.5
        if len(runs) > _SIDE_BY_SIDE:
            axes.plot(places, share, **style.marker(index), **style.line(index))
        else:
            places = places.round() + (index - (len(runs) - 1) / 2) * width
            axes.bar(places, share, width * 0.92, **style.bar(index))
    handles = list(axes.containers) or style.legend_handles(len(runs))
    axes.axhline(1, color=style.INK, linewidth=1, linestyle=(0, (4, 2)))
    axes.set_xticks(range(1, groups + 1))
    axes.grid(axis="x", visible=False)
    what = "ten groups of clients" if groups == _GROUPS else "clients"
    axes.set_xlabel(f"{what}, from fastest to slowest")
    axes.set_ylabel("updates per client\n(mean = 1)")
    labels = [
        f"{run.label}: {count:,} of {run.experiment.everybody:,} clients have a counted update"
        for run, (_, count) in zip(runs, shares, strict=True)
    ]
    style.legend_above(figure, labels, handles, columns=1)
    return figure


def timeline(runs: list[RunData]) -> Figure:
    """Plots the turns of clients over time, with a panel for each run that has events."""
    shown = [(run, run.turns) for run in runs if run.turns is not None and len(run.turns.client)]
    if not shown:
        raise style.EmptyFigure(
            "this figure needs events.jsonl, which Fluffle writes only under the virtual clock"
        )
    shown = [(run, turns) for run, turns in shown if turns.end_s.max() > 0]
    if not shown:
        raise style.EmptyFigure(
            "all turns took 0 s. To simulate slow devices, set devices.preset or other keys of "
            "[devices]"
        )
    most = _LANES if len(shown) < 3 else _LANES // 2  # several panels have to fit on a page
    lanes = [_lanes(turns, most) for _, turns in shown]
    until_s = min(_window(turns, who) for (_, turns), who in zip(shown, lanes, strict=True))
    by, unit = seconds_unit(until_s)
    heights = [0.55 + _NAMED_ROW * len(who) for who in lanes]
    figure = Figure(figsize=(style.COLUMN, sum(heights) + 0.5), layout="constrained")
    panels = figure.subplots(len(shown), 1, squeeze=False, sharex=True, height_ratios=heights)[:, 0]
    for axes, (run, turns), who in zip(panels, shown, lanes, strict=True):
        made_s = run.versions.made_s[run.versions.made_s <= until_s]
        for at in made_s if len(made_s) <= _VERSIONS else ():
            axes.axvline(at / by, color=style.MUTED, linewidth=0.4, zorder=0)
        _bars(axes, turns, who, until_s, by)
        axes.set_xlim(0, until_s / by)
        axes.set_ylim(len(who) - 0.4, -0.6)
        labels = figure_labels(run)
        axes.set_yticks(range(len(who)), [labels.get(client, "") for client in who])
        axes.set_ylabel("client" if labels else "slow  ← client →  fast")
        axes.tick_params(axis="y", length=0)
        axes.grid(visible=False)
        if len(runs) > 1:
            style.title_above(axes, run.label)
    panels[-1].set_xlabel(f"virtual time ({unit})")
    panels[-1].xaxis.set_major_formatter(style.PLAIN)
    handles = [figure.axes[0].barh([0], [0], color=c, label=n) for n, c in _OUTCOMES.values()]
    style.legend_above(figure, [name for name, _ in _OUTCOMES.values()], handles)
    return figure


#: The label and colour for each outcome of a turn.
_OUTCOMES = {
    "arrived": ("returned an update", style.SERIES[0]),
    "lost": ("lost", style.SERIES[1]),
    "stopped": ("stopped, model too old", style.SERIES[2]),
    "open": ("unfinished at the end", style.MUTED),
}


def _bars(axes: Axes, turns: TurnTimes, who: NDArray[np.str_], until_s: float, by: float) -> None:
    lane = {client: index for index, client in enumerate(who)}
    gap = until_s * 0.002
    for outcome, (_, fill) in _OUTCOMES.items():
        chosen = (turns.outcome == outcome) & np.isin(turns.client, who) & (turns.start_s < until_s)
        start = turns.start_s[chosen]
        end = turns.end_s[chosen]
        drawn = np.maximum(end - start - gap, gap)
        rows = [lane[client] for client in turns.client[chosen]]
        axes.barh(rows, drawn / by, 0.72, left=start / by, color=fill, linewidth=0)


def _window(turns: TurnTimes, who: NDArray[np.str_]) -> float:
    """Returns the end of a timeline. Until then, these clients have at most ``_TURNS`` turns."""
    of = np.isin(turns.client, who)
    last = np.sort(turns.start_s[of])[: _TURNS + 1]
    return float(last[-1]) if len(last) > _TURNS else float(turns.end_s[of].max())


def _lanes(turns: TurnTimes, most: int) -> NDArray[np.str_]:
    """Returns up to ``most`` clients, evenly spaced, from the fastest to the slowest."""
    names, _ = _by_speed(turns.client, turns.end_s - turns.start_s)
    chosen = np.linspace(0, len(names) - 1, min(len(names), most)).round().astype(int)
    return np.asarray(names[chosen])


def _means(index: NDArray[np.intp], values: Floats, groups: int) -> Floats:
    """Returns the mean of each group's values; NaN for a group without values."""
    counts = np.bincount(index, minlength=groups)
    sums = np.bincount(index, values, groups)
    return np.where(counts > 0, sums / np.maximum(1, counts), np.nan)


def _by_speed(
    clients: NDArray[np.str_], took_s: Floats
) -> tuple[NDArray[np.str_], NDArray[np.intp]]:
    """Returns the clients from fastest to slowest, and for each turn the rank of its client."""
    names, index = np.unique(clients, return_inverse=True)
    order = np.argsort(_means(index, took_s, len(names)), kind="stable")
    return names[order], np.argsort(order)[index]


def _cells(run: RunData) -> tuple[Floats, NDArray[np.str_]]:
    """Returns the cells of a heat map (rows: clients, columns: versions), and the clients, fastest
    first. A cell has the mean response time, or NaN if it has no updates.
    """
    names, rank = _by_speed(run.updates.client, run.updates.response_s)
    versions = int(run.updates.base_version.max()) + 1
    rows = min(len(names), _ROWS)
    columns = min(versions, _COLUMNS)
    row = rank * rows // len(names)
    column = run.updates.base_version * columns // versions
    cells = _means(row * columns + column, run.updates.response_s, rows * columns)
    return cells.reshape(rows, columns), names


def mean_response_times(run: RunData) -> dict[str, float]:
    """Returns the seconds of each client that has answered, from the fastest to the slowest."""
    clients, rank = _by_speed(run.updates.client, run.updates.response_s)
    means = _means(rank, run.updates.response_s, len(clients))
    return dict(zip(clients.tolist(), means.tolist(), strict=True))


def figure_labels(run: RunData) -> dict[str, str]:
    """Returns what all figures call each client; nothing if there are too many to name."""
    took_part = {*run.updates.client.tolist(), *(run.turns.client.tolist() if run.turns else ())}
    if len(took_part) > _NAMED:
        return {}
    names = {client: run.client_names.get(client, client) for client in took_part}
    return dict(zip(names, short_labels(names, _NAME), strict=True))


def _name_rows(axes: Axes, who: NDArray[np.str_], labels: dict[str, str]) -> None:
    if labels:
        axes.set_yticks(range(len(who)), [labels[client] for client in who])
        axes.set_ylabel("client")
    else:
        axes.set_yticks([0, min(len(who), _ROWS) - 1], ["fastest", "slowest"])
        axes.set_ylabel(f"{len(who):,} clients")


def _participation(run: RunData) -> tuple[Floats, int]:
    """Returns the counted updates per client in each group of clients, relative to the mean of all
    clients, and the number of clients with a counted update.
    """
    counted: NDArray[np.bool_] = run.updates.version > 0
    names, rank = _by_speed(run.updates.client, run.updates.response_s)
    each: Ints = np.bincount(rank[counted], minlength=len(names))
    if not each.any():
        return np.zeros(0), 0
    groups = np.array_split(each, min(_GROUPS, len(each)))
    return np.array([group.mean() for group in groups]) / each.mean(), int((each > 0).sum())
