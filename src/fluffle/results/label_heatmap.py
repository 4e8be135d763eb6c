"""A heat map of each client's labels: text for a terminal, a picture for a paper."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from textwrap import wrap
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import requires_extra
from fluffle.schemas import UserError
from fluffle.schemas.tables.task_and_partition import PartitionTable

if TYPE_CHECKING:
    from matplotlib.figure import Figure

#: The number of columns and rows in a terminal. If there are more clients than columns, several
#: clients share a column. Rare labels share a row.
_COLUMNS = 60
_ROWS = 20
#: The picture shows numbers if it has at most this many rows and at most this many columns.
_NUMBERED = 15
_BLOCKS = " ▁▂▃▄▅▆▇█"

#: Kind -> the key of its parameter, its default, and its description.
_PARAMETERS: dict[str, tuple[str, float, str]] = {
    "dirichlet": ("alpha", 0.5, "alpha {:g} over all classes, equal sizes"),
    "dirichlet-by-class": ("alpha", 0.5, "alpha {:g}"),
    "labels": ("labels_per_client", 2, "{:g} classes for each client"),
    "quantity": ("alpha", 0.5, "alpha {:g}, clients differ only in size"),
    "shards": ("shards_per_client", 2, "{:g} for each client"),
    "power-law": ("exponent", 1, "exponent {:g}"),
    "similarity": ("similarity", 10, "{:g} %"),
}


@dataclass(frozen=True, eq=False)
class Shares:
    """For each client, the number of its examples with each label."""

    title: str
    #: The names of the labels.
    labels: Sequence[str]
    #: Shape (labels, clients). If an example has a label for each position, such as each character
    #: of a text, positions are counted instead of examples.
    counts: NDArray[np.int64]
    #: The number of examples of each client, shape (clients,).
    sizes: NDArray[np.int64]

    @classmethod
    def of(
        cls,
        title: str,
        targets: NDArray[Any],
        parts: Sequence[NDArray[np.int32]],
        labels: Sequence[str],
    ) -> Self:
        """Count the labels of each client's examples.

        parts: the indices of each client's examples. targets: label indices, shape (examples, …).
        """
        columns = [np.bincount(targets[part].ravel(), minlength=len(labels)) for part in parts]
        sizes = np.array([len(part) for part in parts])
        visible = {" ": "space", "\n": "newline"}
        names = [visible.get(label, label) for label in labels]
        return cls(title, names, np.stack(columns, axis=1), sizes)

    @property
    def skewed(self) -> bool:
        """Whether most cells of the heat map would look empty on a linear scale."""
        return bool(np.median(self.counts[self.counts > 0]) < self.counts.max() / 100)


def describe(table: PartitionTable) -> str:
    """Returns the kind of a partition with its parameter, such as ``dirichlet (alpha 0.5)``."""
    if table.kind not in _PARAMETERS:
        return table.kind
    key, default, text = _PARAMETERS[table.kind]
    value = getattr(table, key)
    return f"{table.kind} ({text.format(default if value is None else value)})"


def as_text(shares: Shares) -> str:
    """Returns a text with a row for each label and a column for each client or group of clients."""
    clients = len(shares.sizes)
    edges = np.unique(np.linspace(0, clients, min(clients, _COLUMNS) + 1).round().astype(int))
    cells = np.add.reduceat(shares.counts, edges[:-1], axis=1) / np.diff(edges)
    totals = shares.counts.sum(axis=1)
    shown = np.sort(np.argsort(-totals, kind="stable")[:_ROWS])
    heights = np.log1p(cells) if shares.skewed else cells
    levels = np.ceil(heights / heights.max() * (len(_BLOCKS) - 1)).astype(int)
    width = max(len("label"), *(len(shares.labels[row]) for row in shown))
    each = f"{clients / _COLUMNS:.3g} clients" if clients > _COLUMNS else "a client"
    scale = ", on a logarithmic scale" if shares.skewed else ""
    held = (shares.counts > 0).sum(axis=0)
    lines = [
        shares.title,
        f"{'label':>{width}} each column is {each}{scale}; the last number is for all clients",
    ]
    lines += [
        f"{shares.labels[row]:>{width}} {''.join(_BLOCKS[level] for level in levels[row])} "
        f"{totals[row]:,}"
        for row in shown
    ]
    if rest := len(totals) - len(shown):
        lines.append(f"… and {rest} rarer labels")
    lines += [f"examples per client: {_spread(shares.sizes)}; labels per client: {_spread(held)}"]
    return "\n".join(lines)


def draw(shares: Shares, out: Path) -> None:
    """Save the heat map as a picture. Bars above it show how many examples each client has."""
    with requires_extra("report", "--out needs Matplotlib"):
        import matplotlib as mpl
    with mpl.rc_context({"font.size": 7.5, "axes.linewidth": 0.6}):
        figure = _figure(shares)
    with mpl.rc_context({"svg.hashsalt": "fluffle", "pdf.fonttype": 42}):
        try:
            figure.savefig(out, metadata={"Date": None} if out.suffix == ".svg" else None, dpi=300)
        except (ValueError, OSError) as error:
            raise UserError(f"Cannot write {out}: {error}") from None


def _figure(shares: Shares) -> Figure:
    """Returns a figure that is as wide as a column of a paper."""
    from matplotlib.colors import LogNorm, Normalize
    from matplotlib.figure import Figure
    from matplotlib.ticker import MaxNLocator

    labels, clients = shares.counts.shape
    figure = Figure(figsize=(3.17, min(6.0, 1.2 + 0.15 * max(labels, 5))), layout="constrained")
    sizes, cells = figure.subplots(
        2, 1, sharex=True, gridspec_kw={"height_ratios": [1, max(3.0, labels / 4)]}
    )
    figure.suptitle("\n".join(wrap(shares.title, 55)), fontsize=7.5)
    sizes.bar(range(clients), shares.sizes, width=0.8 if clients <= 100 else 1.0, color="#7a7a7a")
    sizes.set_ylabel("examples")
    sizes.yaxis.set_major_locator(MaxNLocator(2))
    sizes.spines[["top", "right"]].set_visible(False)
    most = int(shares.counts.max())
    norm = LogNorm(0.5, most) if shares.skewed else Normalize(0, most)
    none = np.ma.masked_equal(shares.counts, 0)
    image = cells.imshow(none, cmap="Blues", norm=norm, aspect="auto", interpolation="nearest")
    cells.set_xlabel("client")
    cells.xaxis.set_major_locator(MaxNLocator(10, integer=True))
    cells.set_yticks(range(labels), shares.labels, fontsize=7 if labels <= 30 else 4)
    if clients <= _NUMBERED and labels <= _NUMBERED:
        for row, column in np.ndindex(labels, clients):
            if count := shares.counts[row, column]:
                colour = "white" if norm(count) > 0.5 else "#333333"
                cells.text(column, row, count, ha="center", va="center", size=4.5, color=colour)
    figure.colorbar(image, ax=[sizes, cells], label="examples of the label", pad=0.01)
    return figure


def _spread(values: NDArray[np.int64]) -> str:
    least = values.min()
    most = values.max()
    return f"{least:,} to {most:,}" if least != most else f"{most:,} each"
