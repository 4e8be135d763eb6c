"""The style of figures, for print and for pages with a light or dark theme."""

import io
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from textwrap import wrap
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.textpath import TextPath
from matplotlib.ticker import FuncFormatter

from fluffle.base.durable_files import replace_file
from fluffle.base.output_files import check_own_file
from fluffle.report.fonts import FONT, choose_fonts, families_for, without_glyph_warnings


class NotebookFigure(Figure):
    """A figure that any notebook can show, without pyplot's global state."""

    def savefig(self, fname: Any, **how: Any) -> None:
        """Save the figure in its own style, on white, with fonts that journals accept."""
        choose_fonts(self)
        with mpl.rc_context(RC), without_glyph_warnings():
            super().savefig(fname, **how)

    def _repr_png_(self) -> bytes:
        """IPython calls this method to display the figure."""
        image = io.BytesIO()
        self.savefig(image, format="png")
        return image.getvalue()


class EmptyFigure(Exception):
    """A figure has nothing to show. The message gives the reason."""


#: Two widths in inches: of one text column in LaTeX's class article (8 cm, among the narrowest),
#: and of both columns together. Figures have one of these widths, so their text is as large as a
#: caption.
COLUMN = 3.17
WIDTH = 6.9
INK, MUTED, GRID, NOTHING = "#1a1a1b", "#6b6b6c", "#dedede", "#ededee"
#: The background of saved figures.
WHITE = "#ffffff"
#: The first six are from Okabe and Ito's palette, which is distinct for all kinds of colour vision.
#: For print without colours, each of twelve series also has its own marker and hatching.
SERIES = (
    *("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9"),
    *("#332288", "#882255", "#999933", "#8c510a", "#9b5de5", "#454546"),
)
LINES = ("-", "--", "-.", ":")
#: Each shape is used filled, and then hollow.
MARKERS = ("o", "s", "^", "D", "v", "P")
HATCHES = tuple(4 * pattern for pattern in ("", "/", "\\", "x", ".", "-", "|", "+"))
HATCHES += tuple(8 * pattern for pattern in ("/", "\\", "x", "."))
#: About how many markers a curve has.
_MARKS = 6
#: Perceptually uniform, and readable for colour-blind people.
HEAT = "viridis"

#: Any, because the type of the keys depends on Matplotlib's version.
RC: Any = {
    "font.family": "sans-serif",
    "font.sans-serif": [FONT],
    "font.size": 8,
    "axes.titlesize": 9,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.labelsize": 8,
    **dict.fromkeys(("xtick.labelsize", "ytick.labelsize", "legend.fontsize"), 7.5),
    "legend.frameon": False,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": GRID,
    "grid.linewidth": 0.6,
    "lines.linewidth": 1.3,
    "hatch.linewidth": 0.6,
    **dict.fromkeys(("text.color", "axes.labelcolor", "axes.titlecolor"), INK),
    **dict.fromkeys(("xtick.labelcolor", "ytick.labelcolor"), INK),
    **dict.fromkeys(("axes.edgecolor", "xtick.color", "ytick.color"), MUTED),
    **dict.fromkeys(("figure.facecolor", "axes.facecolor"), "none"),
    "savefig.facecolor": WHITE,
    # Labels contain folder names, so a dollar sign does not start a formula.
    "text.parse_math": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "fluffle",
    "pdf.fonttype": 42,
    "figure.dpi": 150,
    **dict.fromkeys(("figure.autolayout", "figure.constrained_layout.use"), False),
}


def digits(value: float, how_many: int = 3) -> str:
    """Returns a number as text with this many significant digits: 0.0123, 4.50, 739, 12,300."""
    rounded = float(f"{value:.{how_many}g}")
    if rounded == 0:
        return "0"
    if abs(rounded) >= 1e12:  # a model that diverges
        return f"{rounded:g}"
    if abs(rounded) >= 10 ** (how_many - 1):
        return f"{rounded:,.0f}"
    return f"{rounded:#.{how_many}g}"


def format_tick(value: float, _: object = None) -> str:
    """Returns a number as text for an axis."""
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:g}"


PLAIN = FuncFormatter(format_tick)


def colour(index: int) -> str:
    """Returns the colour of the run with this index."""
    return SERIES[index % len(SERIES)]


def line(index: int) -> dict[str, Any]:
    """Returns the colour and line style of the run with this index, one of 48 pairs."""
    style = (index + index // len(SERIES)) % len(LINES)
    return {"color": colour(index), "linestyle": LINES[style]}


def marker(index: int) -> dict[str, Any]:
    """Returns the marker of the run with this index."""
    is_hollow = index // len(MARKERS) % 2
    return {
        "marker": MARKERS[index % len(MARKERS)],
        "markersize": 4,
        "markeredgewidth": 0.8,
        "markerfacecolor": NOTHING if is_hollow else colour(index),
    }


def marker_positions(index: int, curves: int, points: int) -> slice:
    """Returns which points of a curve get a marker. The curves' markers are at different places."""
    return slice(index * points // (_MARKS * curves), None, max(1, points // _MARKS))


def legend_handles(count: int) -> list[Line2D]:
    """Returns a line with a marker for each of this many runs, for a legend."""
    return [Line2D([], [], **marker(index), **line(index)) for index in range(count)]


def bar(index: int) -> dict[str, Any]:
    """Returns the colour and the hatching of the bars of the run with this index."""
    hatch = HATCHES[index % len(HATCHES)]
    return {"facecolor": colour(index), "hatch": hatch, "edgecolor": NOTHING, "linewidth": 0}


def note_below(figure: Figure, text: str) -> None:
    """Write a small text below all axes, and make the figure higher for it."""
    text = _wrapped(text, figure.get_figwidth() - 0.1)
    figure.set_figheight(figure.get_figheight() + _ROW * (text.count("\n") + 1))
    figure.supxlabel(text, x=0.01, ha="left", size=7, color=MUTED)


#: The room for a panel's title, in inches of a legend's smaller letters.
_TITLE = 1.7


def title_above(axes: Axes, text: str) -> None:
    """Give a panel a title. A long one is wrapped, because it would take the room of the axes."""
    text = _wrapped(text, _TITLE)
    figure = axes.figure
    assert isinstance(figure, Figure)
    figure.set_figheight(figure.get_figheight() + _ROW * text.count("\n"))
    axes.set_title(text)


#: In a legend, in inches: the height of a row, and the width of a line sample with its distances.
_ROW = 0.15
_HANDLE = 0.42


def legend_above(
    figure: Figure, labels: Sequence[str], handles: Sequence[Any], columns: int = 4
) -> None:
    """Draw a legend above all axes, and make the figure higher for it. Long labels are wrapped.

    ``handles`` may have more entries than there are labels.
    """
    room = figure.get_figwidth() - 0.1
    labels = [_wrapped(label, room - _HANDLE) for label in labels]
    widest = max(map(_width, labels)) + _HANDLE
    columns = min(columns, max(1, int(room / widest)), len(labels))
    rows = -(-len(labels) // columns)
    lines = max(label.count("\n") + 1 for label in labels)
    figure.set_figheight(figure.get_figheight() + _ROW * rows * lines)
    # Matplotlib drops labels that begin with an underscore when it creates a legend.
    drawn = [f" {label}" for label in labels]
    legend = figure.legend(
        handles[: len(labels)],
        drawn,
        loc="outside upper left",
        ncols=columns,
        borderaxespad=0.2,
        columnspacing=1.0,
        handlelength=2.4,
        handletextpad=0.5,
    )
    for text, label in zip(legend.get_texts(), labels, strict=True):
        text.set_text(label)


def _width(text: str) -> float:
    """Returns the width of a legend's text in inches."""
    font = FontProperties(family=families_for(text), size=RC["legend.fontsize"])
    lines = [line for line in text.splitlines() if line.strip()]
    with without_glyph_warnings():
        points = [TextPath((0, 0), line, prop=font).get_extents().width for line in lines]
    return max(points, default=0) / 72


def _wrapped(text: str, room: float) -> str:
    """Returns the text with line breaks, so that no line is wider than this."""
    width = _width(text)
    return text if width <= room else "\n".join(wrap(text, max(8, int(len(text) * room / width))))


def check_figure_files(folder: Path, names: Iterable[str]) -> None:
    """Raises: UserError if figures with these names would replace files of the user."""
    for name in names:
        for kind in ("svg", "pdf"):
            check_own_file(folder / f"{name}.{kind}", _is_saved_here)


def _is_saved_here(content: bytes) -> bool:
    """Matplotlib dates a figure unless ``save`` forbids it, and editors write another beginning."""
    is_dated = b"<dc:date>" in content or b"/CreationDate" in content
    is_unedited = content.startswith(b"%PDF") or b"<!DOCTYPE svg" in content[:200]
    return is_unedited and b"Matplotlib" in content and not is_dated


def save(figure: Figure, folder: Path, name: str) -> str:
    """Save ``name.svg`` and ``name.pdf``, always the same bytes; returns the SVG's text."""
    svg, pdf = io.BytesIO(), io.BytesIO()
    choose_fonts(figure)
    with mpl.rc_context(RC), without_glyph_warnings():
        figure.savefig(svg, format="svg", metadata={"Date": None})
        # The layout is final. With any engine, even "none", Matplotlib draws a figure twice.
        figure.set_layout_engine(None)
        figure.savefig(pdf, format="pdf", metadata={"CreationDate": None})
    # Half of a figure would not be recognised as Fluffle's.
    replace_file(folder / f"{name}.svg", svg.getvalue(), durable=False)
    replace_file(folder / f"{name}.pdf", pdf.getvalue(), durable=False)
    return svg.getvalue().decode()


def inline(svg: str, name: str) -> str:
    """Returns a saved figure as an SVG element, with the page's colours and unique ids."""
    svg = svg.replace(f"fill: {WHITE}", "fill: none", 1)  # the background
    svg = re.sub(r"<metadata>.*?</metadata>", "", svg[svg.index("<svg") :], flags=re.DOTALL)
    svg = re.sub(r'\bid="', f'id="{name}-', svg)
    svg = re.sub(r'(url\(#|href="#)', rf"\g<1>{name}-", svg)
    # The page sets the size. The view box keeps the proportions.
    svg = re.sub(r' (width|height)="[^"]*"', "", svg, count=2)
    variables = {INK: "ink", MUTED: "muted", GRID: "grid", NOTHING: "nothing"}
    variables |= {value: f"series-{i}" for i, value in enumerate(SERIES)}
    for value, variable in variables.items():
        svg = svg.replace(value, f"var(--{variable})")
    return svg
