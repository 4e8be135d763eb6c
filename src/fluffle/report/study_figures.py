"""The figures beside a study's table: a forest plot, ROC curves and the calibration."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from pathlib import Path

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fluffle.organiser.study_table.columns_and_caption import metric_name, value_text
from fluffle.organiser.study_table.roc_and_calibration import BinnedScores
from fluffle.organiser.study_table.rows import Line, StudyResult
from fluffle.report import style

_log = logging.getLogger(__name__)

#: A site has at most eight bins for each outcome, so more groups of risk would show nothing new.
_RISK_GROUPS = 5
_MAX_CURVES = 6
_MARKERS = {"site": "s", "together": "D", "fold": "."}


def figures_of(result: StudyResult) -> dict[str, Callable[[StudyResult], Figure]]:
    """Returns the function that draws each figure, by the name of its files."""
    suffix = result.choice.suffix
    return {f"forest{suffix}": _forest, f"roc{suffix}": _roc, f"calibration{suffix}": _calibration}


def save_study_figures(result: StudyResult, out: Path) -> Iterator[tuple[str, str]]:
    """Write SVG and PDF files. Yields the name and the SVG of each figure that can be drawn."""
    for name, draw in figures_of(result).items():
        try:
            with mpl.rc_context(style.RC):
                figure = draw(result)
        except style.EmptyFigure:
            for kind in ("svg", "pdf"):  # of an earlier table
                (out / f"{name}.{kind}").unlink(missing_ok=True)
        else:
            yield name, style.save(figure, out, name)


def _forest(result: StudyResult) -> Figure:
    lines = result.lines
    if not any(line.estimate for line in lines):
        raise style.EmptyFigure("")
    figure = Figure(figsize=(style.WIDTH * 0.75, 0.6 + 0.2 * len(lines)), layout="constrained")
    axes = figure.subplots()
    for place, line in enumerate(lines):
        if line.estimate is None:
            continue
        colour = style.MUTED if line.kind == "fold" else style.colour(line.is_external)
        axes.plot(line.estimate.value, place, _MARKERS[line.kind], color=colour, markersize=5)
        if interval := line.estimate.interval(result.metric):
            axes.hlines(place, *interval, color=colour, linewidth=1.2)
        if line.kind == "together" and not line.is_external:
            axes.axvline(line.estimate.value, color=style.MUTED, linewidth=0.6, linestyle=":")
    places = range(len(lines))
    axes.set_yticks(places, [*map(_label, lines)])
    axes.set_ylim(len(lines) - 0.5, -0.5)
    axes.set_xlabel(f"{metric_name(result.metric)} with its 95 % interval")
    axes.grid(visible=False, axis="y")
    values = axes.secondary_yaxis("right")
    values.set_ticks(places, [value_text(line, result.metric) for line in lines])
    for side in (axes, values):
        side.tick_params(axis="y", length=0)
    return figure


def _roc(result: StudyResult) -> Figure:
    def draw(axes: Axes, scores: BinnedScores, index: int) -> None:
        axes.plot(*scores.roc(), **style.line(index))

    return _square(result, draw, "1 − specificity", "sensitivity")


def _calibration(result: StudyResult) -> Figure:
    bins = [one for line in result.lines for one in line.bins]
    if bins and BinnedScores(bins).are_within_0_and_1:
        _log.warning(
            "The calibration is left out, because all scores are between 0 and 1. It needs "
            "log-odds, and not probabilities, from the model, step() or test_scores()."
        )
        raise style.EmptyFigure("")

    def draw(axes: Axes, scores: BinnedScores, index: int) -> None:
        axes.plot(*scores.calibration(_RISK_GROUPS), **style.line(index), marker="o", markersize=3)

    return _square(result, draw, "mean predicted risk in each fifth", "share with the outcome")


def _square(
    result: StudyResult, draw: Callable[[Axes, BinnedScores, int], None], x: str, y: str
) -> Figure:
    lines = [line for line in result.lines if line.bins and line.kind != "fold"]
    lines.sort(key=lambda line: (line.kind != "together", not line.is_external))
    del lines[_MAX_CURVES:]
    if not lines:
        raise style.EmptyFigure("")
    figure = Figure(figsize=(style.COLUMN, 3.1), layout="constrained")
    axes = figure.subplots()
    for index, line in enumerate(lines):
        draw(axes, BinnedScores(line.bins), index)
    style.legend_above(figure, [*map(_label, lines)], [*axes.lines])
    axes.plot([0, 1], [0, 1], color=style.MUTED, linewidth=0.6, linestyle=":")
    axes.set(xlabel=x, ylabel=y, xlim=(-0.02, 1.02), ylim=(-0.02, 1.02))
    folds = " of all folds" if len(result.choice.versions) > 1 else ""
    style.note_below(figure, f"Estimated from binned scores{folds}.")
    return figure


def _label(line: Line) -> str:
    return f"{line.name} (external)" if line.is_external and line.kind == "site" else line.name
