"""Figures and reports of runs. Matplotlib and Jinja2 are loaded on first use."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fluffle.base.errors import requires_extra
from fluffle.base.imports import gc_disabled
from fluffle.base.logs import warn
from fluffle.results.result_scope import comparison_caveats
from fluffle.schemas import UserError

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_log = logging.getLogger(__name__)

#: The choices for a curve's horizontal axis.
BY = ("time", "updates", "bytes", "cost")


def plot(folders: Sequence[Path], metric: str | None, by: str) -> Figure:
    """Returns a figure with a metric of these runs as curves."""
    if by not in BY:
        raise UserError(f"by={by!r}: choose {', '.join(BY)}")
    with requires_extra("report", "Figures need {}"), gc_disabled():
        from fluffle.report.curves import one_metric
        from fluffle.report.run_data import read_compared
        from fluffle.report.significance_tests import curve_of, main_curve
    runs, note = read_compared(folders)
    if note:
        warn(_log, "%s", note)
    for doubt in comparison_caveats({run.folder: run.result for run in runs}, needs_curves=True):
        warn(_log, "%s", doubt)
    return one_metric(runs, curve_of(runs, metric) if metric else main_curve(runs), by)


def report(
    folders: Sequence[Path], out: Path | None, target: float | None, price: float | None,
    names: Sequence[str] = (),
) -> Path:  # fmt: skip
    """Write the report and its figures; returns the page's path."""
    with requires_extra("report", "Figures need {}"), gc_disabled():
        from fluffle.report.page import write_report
    place = out or folders[0] / "report"
    return write_report(folders, place, target=target, price=price, names=names)
