"""The figures beside a study's table: a forest plot, ROC curves and the calibration."""

import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from textwrap import fill
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from numpy.typing import ArrayLike

from fluffle.organiser.study_table.columns_and_caption import metric_name, value_text
from fluffle.organiser.study_table.confidence_intervals import share_interval
from fluffle.organiser.study_table.roc_and_calibration import BinnedScores
from fluffle.organiser.study_table.rows import Line, StudyResult
from fluffle.report import style

_log = logging.getLogger(__name__)

#: A site has at most eight bins for each outcome, so more groups of risk would show nothing new.
_RISK_GROUPS = 5
_MAX_CURVES = 6
#: A curve with fewer examples of one outcome is rough, and gets few segments.
_ROC_SEGMENTS = 20
_ROUGH_SEGMENTS = 5
_TITLE_LETTERS = 22
_DIAGONAL: dict[str, Any] = {"color": style.MUTED, "linewidth": 0.6, "linestyle": ":"}
_MARKERS = {"site": "s", "together": "D", "within": "d", "fold": "."}


def figures_of(result: StudyResult) -> dict[str, Callable[[StudyResult], Figure]]:
    """Returns the function that draws each figure, by the name of its files."""
    suffix = result.choice.suffix
    return {f"forest{suffix}": _forest, f"roc{suffix}": _roc, f"calibration{suffix}": _calibration}


def save_study_figures(result: StudyResult, out: Path) -> Iterator[tuple[str, str]]:
    """Write SVG and PDF files. Yields the name and the SVG of each figure that can be drawn."""
    style.check_figure_files(out, figures_of(result))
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
    lines = result.printed_lines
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
    axes.set_yticks(places, [line.label for line in lines])
    axes.set_ylim(len(lines) - 0.5, -0.5)
    axes.set_xlabel(f"{metric_name(result.metric)} with its 95 % interval")
    axes.grid(visible=False, axis="y")
    values = axes.secondary_yaxis("right")
    values.set_ticks(places, [value_text(line, result.metric) for line in lines])
    for side in (axes, values):
        side.tick_params(axis="y", length=0)
    return figure


def _roc(result: StudyResult) -> Figure:
    lines, note = _curves(result)
    figure = Figure(figsize=(style.COLUMN, 3.1), layout="constrained")
    axes = figure.subplots()
    for index, line in enumerate(lines):
        false, true = BinnedScores(line.bins).roc()
        along = np.linspace(0, 2, (_ROUGH_SEGMENTS if _is_rough(line) else _ROC_SEGMENTS) + 1)
        x, y = (np.interp(along, false + true, rate) for rate in (false, true))
        axes.plot(x, y, **style.line(index))
    style.legend_above(figure, [line.label for line in lines], [*axes.lines])
    axes.plot([0, 1], [0, 1], **_DIAGONAL)
    limits = -0.02, 1.02
    axes.set(xlabel="1 − specificity", ylabel="sensitivity", xlim=limits, ylim=limits)
    style.note_below(figure, note)
    return figure


def _calibration(result: StudyResult) -> Figure:
    """Each curve has its own panel, because the intervals of a small site would hide the others."""
    if result.lacks_log_odds:
        _log.warning(
            "The calibration is left out, because all scores are between 0 and 1. It needs "
            "log-odds, and not probabilities, from the model, step() or test_scores()."
        )
        raise style.EmptyFigure("")
    lines, note = _curves(result)
    columns = min(len(lines), 2 if len(lines) == 4 else 3)
    rows = -(-len(lines) // columns)
    size = style.COLUMN if columns == 1 else style.WIDTH, rows * (2.3 if columns == 3 else 2.8)
    figure = Figure(figsize=size, layout="constrained")
    for index, line in enumerate(lines):
        axes = figure.add_subplot(rows, columns, index + 1)
        _draw_calibration(axes, line, style.colour(index))
        axes.set_title(fill(line.label, _TITLE_LETTERS))
        if index % columns == 0:
            axes.set_ylabel("share with the outcome")
    bars = " Bars are 95 % intervals." if any(line.patients for line in lines) else ""
    style.note_below(figure, f"A perfect calibration is on the dotted line.{bars} {note}")
    return figure


def _draw_calibration(axes: Axes, line: Line, colour: str) -> None:
    predicted, observed = BinnedScores(line.bins).calibration(_RISK_GROUPS)
    axes.plot(predicted, observed, "o-", color=colour, markersize=3)
    shares = [*observed]
    if line.patients:  # bins know no patients, so a patient's rows count as one
        groups = len(observed)
        lows, highs = np.transpose([share_interval(one, line.patients / groups) for one in shares])
        axes.vlines(predicted, lows, highs, color=colour, linewidth=0.9)
        shares = [*lows, *highs]
    axes.plot([0, 1], [0, 1], **_DIAGONAL)
    axes.set_xlim(_limits(predicted))
    axes.set_ylim(_limits([*predicted, *shares]))  # so the diagonal is seen beside each point
    axes.locator_params(nbins=6)
    axes.set_xlabel("mean predicted risk in each fifth")


def _limits(risks: ArrayLike) -> tuple[float, float]:
    values = np.asarray(risks, float)
    low, high = float(values.min()), float(values.max())
    margin = 0.06 * max(high - low, high / 10, 1e-3)
    return low - margin, high + margin


def _curves(result: StudyResult) -> tuple[list[Line], str]:
    """Returns the lines that get a curve, and the note below their figure."""
    lines = [line for line in result.lines if line.bins and line.kind != "fold"]
    if not lines:
        raise style.EmptyFigure("")
    lines.sort(key=lambda line: (line.kind != "together", not line.is_external))
    folds = " of all folds" if len(result.choice.versions) > 1 else ""
    note = f"Estimated from binned scores{folds}, not from single ones."
    if len(lines) > _MAX_CURVES:
        note += f" Only {_MAX_CURVES} of {len(lines)} curves are shown."
        del lines[_MAX_CURVES:]
    if rough := ", ".join(line.name for line in lines if _is_rough(line)):
        note += f" Rough, with fewer than {_ROC_SEGMENTS} examples of one outcome: {rough}."
    return lines, note


def _is_rough(line: Line) -> bool:
    """Neither the note nor the curve shows how many examples there are, as the count may be small.

    A validator's bins repeat its examples for each model.
    """
    yes = sum(count for one in line.bins for count, _, _ in one.yes)
    no = sum(count for one in line.bins for count, _, _ in one.no)
    return round(min(yes, no) * (line.examples or yes + no) / (yes + no)) < _ROC_SEGMENTS
