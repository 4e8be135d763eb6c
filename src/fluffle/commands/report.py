"""``fluffle report``: figures and an HTML page for one or more runs."""

from pathlib import Path
from typing import Annotated

import typer

from fluffle.base.errors import UserError
from fluffle.base.imports import gc_disabled
from fluffle.base.logs import redirect_logs, to_stderr
from fluffle.commands import options


def report(
    context: typer.Context,
    folders: list[Path],
    out: Path | None = None,
    target: float | None = None,
    price: Annotated[float | None, typer.Option(min=0)] = None,
    names: options.Names = None,
) -> None:
    """Write a report of one run or a comparison of several: an HTML page, and figures as SVG and
    PDF.

    folders: Folders of runs or of a sweep, or a folder that contains runs. The report compares the
    first run with the other runs.
    out: The folder to write. Default: a folder with the name report. For one run, this folder is in
    the run's folder; for several runs, it is beside the first run's folder.
    target: The target accuracy, in (0, 1]. The report shows the updates, time, bytes and
        cost that each run needed to reach this accuracy. Default: the experiment's target_accuracy.
    price: The price of a worker for one hour. Default: the experiment's [cost].
    """
    if target is not None and not 0 < target <= 1:
        raise UserError(f"--target {target}: an accuracy must be above 0 and at most 1")
    if price is not None and not price < float("inf"):
        raise UserError(f"--price {price}: the price must be a finite number")
    with gc_disabled():
        from fluffle.report import entry_points
        from fluffle.sweeps.results import planned_folders, run_folders

    context.with_resource(redirect_logs(to_stderr))
    folder = folders[0] if len(folders) == 1 else folders[0].resolve().parent
    if not run_folders(folders):
        raise UserError("There is nothing to report yet: no run in these folders has a version.")
    runs = planned_folders(folders)  # a sweep's folder stands for its runs
    typer.echo(entry_points.report(runs, out or folder / "report", target, price, names or ()))
