"""The interactive page: the report's curves with values, zoom and a selection of runs.

The HTML file loads nothing: it contains Bokeh's core (1.3 MB; Plotly's would be 4.8 MB).
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from bokeh.embed import components
from bokeh.layouts import column, gridplot
from bokeh.models import ColumnDataSource, HoverTool, Range1d
from bokeh.models.annotations.legends import Legend, LegendItem
from bokeh.plotting import figure
from bokeh.resources import Resources
from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from fluffle.report.costs import target_of
from fluffle.report.curves import (
    ACCURACIES,
    AXES,
    X,
    band,
    curves_in,
    ends,
    levels,
    marked_labels,
    metric_label,
)
from fluffle.report.run_data import RunData
from fluffle.report.series import Series, repeats_of, series_of
from fluffle.report.style import GRID, INK, LINES, MUTED, colour, line
from fluffle.results.baselines import ALONE, POOLED

INTERACTIVE = "interactive.html"
_WIDTH = 430
_HEIGHT = 290
#: The size of a letter, a line sample and a row in the legend, in pixels.
_LETTER = 8
_SAMPLE = 50
_ROW = 24
#: Metrics are side by side; the horizontal axes change from row to row.
_METRICS = 3
_BY = ("time", "updates", "bytes")
_DASHES = dict(zip(LINES, ("solid", "dashed", "dashdot", "dotted"), strict=True))
_OF_BASELINES = {POOLED: "dashed", ALONE: "dotted"}


def write_interactive(runs: Sequence[RunData], title: str, out: Path) -> Path | None:
    """Write the interactive page. Returns the page's path; None if no metric was measured."""
    series = series_of(runs)
    page = out / INTERACTIVE
    metrics = curves_in(runs)[:_METRICS]
    if not metrics:
        page.unlink(missing_ok=True)  # from an earlier report
        return None
    script, plots = components(_plots(runs, series, metrics))
    environment = Environment(
        loader=PackageLoader("fluffle.report", "."),
        autoescape=True,
        undefined=StrictUndefined,
    )
    text = environment.get_template("interactive.html.j2").render(
        title=title,
        repeats=repeats_of(series),
        seeds=max(len(one.runs) for one in series),
        bokeh=Markup(Resources(mode="inline", components=["bokeh"]).render()),
        script=Markup(script),
        plots=Markup(plots),
    )
    page.write_text(text, encoding="utf-8")
    return page


def _plots(runs: Sequence[RunData], series: Sequence[Series], metrics: Sequence[str]) -> Any:
    drawn: list[list[Any]] = [[] for _ in series]  # each series' curves in all plots
    rows: list[list[Any]] = []
    for by in _BY:
        x_of, x_label = AXES[by](runs)
        if by == "time" and not any(np.any(x_of(run)) for run in runs):
            continue  # under the virtual clock, without [devices], all times are 0
        rows.append([_plot(runs, series, name, x_of, x_label, drawn) for name in metrics])
    width = _WIDTH * len(metrics)
    return column(_names(series, drawn, width), gridplot(rows, merge_tools=True))


def _names(series: Sequence[Series], drawn: list[list[Any]], width: int) -> Any:
    """Returns the legend, as a separate plot: a click on a name affects all plots."""
    labels = marked_labels(series)
    columns = max(1, width // (max(map(len, labels)) * _LETTER + _SAMPLE))
    height = -(-len(series) // columns) * _ROW + _ROW // 2
    ranges: Any = {"x_range": Range1d(), "y_range": Range1d()}
    plot = figure(width=width, height=height, tools="", toolbar_location=None, **ranges)
    plot.axis.visible = plot.grid.visible = False
    plot.outline_line_color = None
    items = []
    for index, (label, renderers) in enumerate(zip(labels, drawn, strict=True)):
        sample: Any = plot.line([np.nan], [np.nan], **_look(index))
        items.append(LegendItem(label={"value": label}, renderers=[sample, *renderers]))
    look: Any = {"border_line_color": None, "location": "top_left", "margin": 0, "items": items}
    plot.add_layout(Legend(click_policy="hide", ncols=columns, **look))
    return plot


def _look(index: int) -> dict[str, Any]:
    dash = _DASHES[line(index)["linestyle"]]
    return {"line_color": colour(index), "line_dash": dash, "line_width": 2}


def _plot(
    runs: Sequence[RunData],
    series: Sequence[Series],
    name: str,
    x_of: X,
    x_label: str,
    drawn: list[list[Any]],
) -> Any:
    plot = figure(
        width=_WIDTH,
        height=_HEIGHT,
        x_axis_label=x_label,
        y_axis_label=metric_label(name),
        tools="pan,box_zoom,wheel_zoom,save,reset",
        active_drag="box_zoom",
        output_backend="canvas",
    )
    plot.grid.grid_line_color = GRID
    plot.outline_line_color = None
    plot.axis.axis_label_text_font_style = "normal"
    plot.axis.axis_line_color = MUTED
    points_of_all: list[Any] = []
    for index, one in enumerate(series):
        x, mean, spread = band(one, x_of, name)
        if not len(x):
            x, mean = ends(one, x_of, name)
            spread = np.zeros_like(mean)
        if not len(x):
            continue
        table = {"x": x, "y": mean, "low": mean - spread, "high": mean + spread, "sd": spread}
        source = ColumnDataSource({**table, "label": [one.label] * len(x)})
        if spread.any():
            area = plot.varea(
                "x", "low", "high", source=source, fill_color=colour(index), fill_alpha=0.15
            )
            drawn[index].append(area)
        path = plot.line("x", "y", source=source, **_look(index))
        points = plot.scatter("x", "y", source=source, size=5, fill_color=colour(index))
        points.glyph.line_color = None
        drawn[index] += [path, points]
        points_of_all.append(points)
    seen = [("", "@label"), (x_label, "@x{0,0.[00]}"), (name, "@y{0.0000}")]
    if any(len(s.runs) > 1 for s in series):
        seen.append(("± over runs", "@sd{0.0000}"))
    plot.add_tools(HoverTool(renderers=points_of_all, tooltips=seen))
    for index, kind, value in levels(series, name):
        level = plot.hspan(y=[value], line_color=colour(index), line_dash=_OF_BASELINES[kind])
        drawn[index].append(level)
        plot.add_tools(HoverTool(renderers=[level], tooltips=[(kind, "@y{0.0000}")], visible=False))
    target = target_of(list(runs))
    if name in ACCURACIES and target is not None:
        plot.hspan(y=[target], line_color=INK, line_dash="dotted", line_width=1)
    return plot
