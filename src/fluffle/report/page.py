"""The report: a self-contained HTML page, and its figures as files."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import matplotlib as mpl
from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from fluffle.base.logs import warn
from fluffle.base.output_files import check_own_file, explain_os_errors
from fluffle.monitor.machine_table import machine_table, machine_warnings
from fluffle.monitor.site_table import site_table
from fluffle.organiser.study_table.model_selection import FINDINGS, choices_among
from fluffle.report import tables
from fluffle.report.client_table import client_table
from fluffle.report.costs import target_of
from fluffle.report.figures import PICTURES, Picture
from fluffle.report.interactive import INTERACTIVE, write_interactive
from fluffle.report.run_data import RunData, read_compared
from fluffle.report.series import (
    Series,
    are_groups,
    finished_series,
    merge_seeds,
    rename_runs,
    repeats_of,
    series_of,
)
from fluffle.report.style import RC, EmptyFigure, check_figure_files, inline, save
from fluffle.report.tuned_values import tuning_caption
from fluffle.results.code_variants import differing_tests_warning
from fluffle.results.result_scope import comparison_caveats
from fluffle.schemas import UserError
from fluffle.schemas.settings import CostTable
from fluffle.tabular.html import as_html
from fluffle.tabular.table import PrintedTable

if TYPE_CHECKING:
    from fluffle.report.study_part import StudyPart

_log = logging.getLogger(__name__)

PAGE = "report.html"
#: The end of the title in all pages that Fluffle writes.
_OURS = ": Fluffle report</title>"
#: The largest number of series in figures that need a panel for each.
_PANELS = 4
#: The largest number of rows in a table by machine.
_MACHINES = 50


def write_report(
    folders: Sequence[Path],
    out: Path,
    *,
    target: float | None = None,
    price: float | None = None,
    names: Sequence[str] = (),
) -> Path:
    """Write the page and its figures to ``out``; returns the page's path.

    target: an accuracy in (0, 1]. price: the price of a worker-hour. Default: the experiments'
    values. names: a name for each series. Default: the sweep's names, or the settings that differ.
    """
    runs, note = read_compared(folders)
    if note:
        warn(_log, "%s", note)
    runs = [_with_target_and_price(run, target, price) for run in runs]
    if names:
        runs = rename_runs(runs, names)
    studies = _studies(folders)
    drawn = [one.name for one in PICTURES] + [n for one in studies for n in one.figure_names]
    check_figure_files(out, drawn)
    for name in (PAGE, INTERACTIVE):
        check_own_file(out / name, lambda content: _OURS.encode() in content)
    with explain_os_errors(f"write the report to {out}"):
        out.mkdir(parents=True, exist_ok=True)
        page = out / PAGE
        sections, left_out = _draw(runs, out)
        moving = write_interactive(runs, _title(runs), out)
        parts = [one.draw(out) for one in studies]
        text = _render(runs, sections, left_out, parts, note, interactive=moving is not None)
        page.write_text(text, encoding="utf-8")
    return page


def _studies(folders: Sequence[Path]) -> list[StudyPart]:
    """Returns the tables that ``fluffle study table`` has made of these runs."""
    if not any((folder / FINDINGS).exists() for folder in folders):
        return []
    # It imports a site's code and the broker's, which other reports do not need.
    from fluffle.report.study_part import StudyPart

    try:
        choices = choices_among(folders)
        return [StudyPart(one) for one in choices if one.versions[0].findings()]
    except UserError as error:
        _log.warning(f"The report lacks the table of the chosen model. {error}")
        return []


def _machines_part(run: RunData) -> tuple[str, PrintedTable, list[str]] | None:
    """Returns the run's label, its table by machine, and the warnings below it."""
    rows = [one.row() for one in run.machines if not one.is_site]
    warnings = machine_warnings({"machines": rows, "slow_link": run.slow_link})
    table = machine_table(rows, _MACHINES)
    return None if table is None else (run.label, table, [text for _, text in warnings])


def _client_tables(runs: list[RunData]) -> list[tuple[str, PrintedTable]]:
    """Returns a table for each run that has a panel in the figures, with the run's label."""
    return [
        (one.label + f", seed {one.seeds[0]}" * (len(one.runs) > 1), table)
        for one in series_of(runs)[:_PANELS]
        if (table := client_table(one.first))
    ]


def _with_target_and_price(run: RunData, target: float | None, price: float | None) -> RunData:
    """Returns the run with a new target accuracy and a new price, if they are given."""
    tables: dict[str, object] = {}
    if target is not None:
        stop = run.experiment.experiment
        tables["experiment"] = stop.model_copy(update={"target_accuracy": target})
    if price is not None:
        currency = {"currency": run.experiment.cost.currency} if run.experiment.cost else {}
        tables["cost"] = CostTable(price_per_worker_hour=price, **currency)
    return replace(run, experiment=run.experiment.model_copy(update=tables))


#: A figure on the page, with its caption, SVG element and width.
Section = tuple[Picture, str, Markup, str]


def _draw(runs: list[RunData], out: Path) -> tuple[list[Section], list[str]]:
    """Draw and save the figures. Returns those for the page, and why others are missing."""
    sections = []
    left_out = []
    series = series_of(runs)
    firsts = [replace(one.first, label=one.label) for one in series]
    drawn = {
        "all": runs,
        "together": [merge_seeds(one) for one in series],
        "first": firsts,
        "panels": firsts[:_PANELS],
    }
    for picture in PICTURES:
        try:
            with mpl.rc_context(RC):
                figure = picture.draw(drawn[picture.of])
        except EmptyFigure as why:
            left_out += [f"{picture.title}: {why}."] if str(why) else []
            for path in (out / f"{picture.name}.svg", out / f"{picture.name}.pdf"):
                path.unlink(missing_ok=True)  # from an earlier report
            continue
        svg = Markup(inline(save(figure, out, picture.name), picture.name))
        # Do not enlarge small figures: their text would be larger than the page's.
        width = f"{math.ceil(figure.get_figwidth() * 130)}px"
        sections.append((picture, _caption(picture, series), svg, width))
    if not any(run.elapsed_s for run in runs):  # without [devices], all virtual times are 0
        sections.sort(key=lambda section: section[0].name.endswith(("-by-time", "-by-cost")))
    return sections, left_out


def _caption(picture: Picture, series: list[Series]) -> str:
    """Returns the text below a figure, including which runs it shows."""
    said = picture.caption
    if are_groups(series):
        repeats = repeats_of(series)
        first = "seed" if repeats == "seeds" else "run"
        said += {
            "all": (
                f" Lines are means over {repeats}. A run that ends before the others keeps its "
                "last value. Bands or bars show one standard deviation to each side."
            ),
            "together": f" Combines the turns of all {repeats}.",
            **dict.fromkeys(("first", "panels"), f" Shows the first {first} of each series."),
        }[picture.of]
    if picture.of == "panels" and len(series) > _PANELS:
        said += f" Only the first {_PANELS} of {len(series)} series are shown."
    return said


def _title(runs: list[RunData]) -> str:
    labels = [one.label for one in series_of(runs)]
    return ", ".join(labels) if len(labels) <= tables.MAX_SERIES_COLUMNS else f"{len(runs)} runs"


def _render(
    runs: list[RunData],
    sections: list[Section],
    left_out: list[str],
    studies: list[dict[str, object]],
    unfinished: str,
    *,
    interactive: bool,
) -> str:
    environment = Environment(
        loader=PackageLoader("fluffle.report", "."),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=StrictUndefined,
    )
    target = target_of(runs)
    if target is None:
        why = "no target accuracy is set (experiment.target_accuracy or --target)"
        left_out = [f"Updates, time, bytes and cost to a target accuracy: {why}.", *left_out]
    labels = [one.label for one in series_of(runs)]
    warnings = [(run.label, run.warning) for run in runs if run.warning]
    warnings += [(run.label, str(run.sizes.small)) for run in runs if run.sizes and run.sizes.small]
    if doubt := differing_tests_warning({run.folder: run.experiment for run in runs}):
        warnings.append(("Test examples", doubt))
    results = {run.folder: run.result for run in runs}
    warnings += [("Comparison", doubt) for doubt in comparison_caveats(results, needs_curves=True)]
    # A sweep would repeat its sites for every run, below their one table.
    by_site = [] if studies and len(runs) > 1 else runs
    return environment.get_template("page.html.j2").render(
        as_html=as_html,
        title=_title(runs),
        interactive=INTERACTIVE if interactive else "",
        unfinished=unfinished,
        without_leader=[run for run in runs if run.without_leader],
        unmeasured=[(run.label, text) for run in runs for text in run.evaluation_warnings],
        warnings=warnings,
        studies=studies,
        sites=[(run, table) for run in by_site if (table := site_table(run.sites))],
        machines=[part for run in runs if (part := _machines_part(run))],
        clients=_client_tables(runs),
        labels=labels,
        settings=tables.series_table(labels, tables.settings(runs)),
        compared=tables.comparison(runs),
        compared_with=next((one.label for one in finished_series(runs)), ""),
        facts=tables.series_table(labels, tables.facts(runs)),
        tuning=tuning_caption(run.folder for run in runs),
        target_text=None if target is None else f"{target * 100:.4g} %",
        to_target=tables.series_table(labels, tables.to_target(runs)),
        sections=sections,
        left_out=left_out,
    )
