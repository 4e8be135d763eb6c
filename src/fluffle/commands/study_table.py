"""``fluffle study table``: the chosen model at each site, as a table and figures for a paper."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluffle.base.errors import UserError, printable, requires_extra
from fluffle.base.output_files import check_output_file, check_own_file, explain_os_errors
from fluffle.commands import options

if TYPE_CHECKING:
    from fluffle.organiser.patient_table.table import PatientTable
    from fluffle.organiser.study_table.assessment import SiteAssessor
    from fluffle.organiser.study_table.model_selection import ChosenVersion
    from fluffle.organiser.study_table.rows import StudyResult

_log = logging.getLogger(__name__)

_FIGURES = "study-figures"


@options.credential_options
def table(
    context: typer.Context,
    folders: list[Path],
    url: options.BrokerUrl = "",
    federation: str = "fluffle",
    kind: Annotated[str | None, typer.Option("--format")] = None,
    out: Path | None = None,
    metric: str | None = None,
    validator: Annotated[list[str] | None, typer.Option(metavar="SITE")] = None,
    again: Annotated[bool, typer.Option("--again")] = False,
    wait: Annotated[float, typer.Option(min=0)] = 120.0,
    data: options.Data = None,
) -> None:
    """Choose the best settings and versions, let each site measure them, and write the table and
    the figures for a paper. The answers are stored, so later calls need no broker. If a site has
    failed or has not answered, the exit code is 1.

    folders: A finished run or sweep, or several runs.
    kind: markdown, latex, csv, json or parquet. Default: as --out ends, or else markdown.
    out: Output file. Default: stdout.
    metric: The metric to show. Default: the one that chooses the best version.
    validator: A further site that validates the models. Repeat the option for several.
    again: Also ask the sites that have already answered, as after a change of their policy.
    wait: How many seconds a site may be silent. A site that is at work may take longer.
    data: For a simulation: the place of its data, if they have moved.
    """
    from fluffle.base.logs import redirect_logs, to_stderr
    from fluffle.organiser.patient_table.table import PatientTable
    from fluffle.organiser.requests.asking import Requester
    from fluffle.organiser.study_table.assessment import SiteAssessor
    from fluffle.organiser.study_table.model_selection import choices_among
    from fluffle.organiser.study_table.rows import StudyResult
    from fluffle.results.completion import only_finished
    from fluffle.results.run_inputs import inputs_of
    from fluffle.schemas.tables.participation import SITE_NAME
    from fluffle.sweeps.plan import is_sweep
    from fluffle.sweeps.results import planned_folders, run_folders
    from fluffle.sweeps.sweep import Sweep
    from fluffle.tabular.formats import (
        FORMAT_BY_SUFFIX,
        SUFFIXES,
        check_format,
    )

    context.with_resource(redirect_logs(to_stderr))
    kind = kind or FORMAT_BY_SUFFIX.get(out.suffix if out else "", "markdown")
    check_format(kind)
    if out is not None:
        inputs = inputs_of(run_folders(folders), out, data)
        check_output_file(out, [SUFFIXES[kind]], "--out", inputs)
    for name in validator or ():
        if not re.fullmatch(SITE_NAME, name):
            raise UserError(f"--validator {name}: give one site's name, and repeat the option")
    for sweep in map(Sweep, filter(is_sweep, folders)):
        if len(folders) > 1:
            raise UserError(f"{sweep.folder} is a sweep, which gets its own table. Name only it.")
    if note := only_finished(planned_folders(folders))[1]:
        _log.warning("%s", note)
    choices = choices_among(run_folders(folders))
    inquiry = SiteAssessor(Requester(url, federation, wait), validator or (), again)
    versions = [one for choice in choices for one in choice.to_measure(inquiry.further)]
    checked = set()
    for version in versions:
        if _assess(version, inquiry, data):
            checked.add(version.folder)
    results = [StudyResult(choice, metric) for choice in choices]
    for choice in choices:
        first = choice.versions[0]
        _describe_patients(first, inquiry, data, first.folder in checked)
    patients = [*map(PatientTable, choices)]
    text = _write(results, patients, kind, out)
    typer.echo(out if text is None else text, nl=text is None)
    _write_patients(patients, kind, folders[0] / _FIGURES)
    _draw(results, folders[0] / _FIGURES)
    _check_complete(versions, inquiry)
    if any(choice.lacks_final for choice in choices):
        _log.warning("The table lacks the final model. Let fluffle sweep end, and name its folder.")
        raise typer.Exit(1)


def _check_complete(versions: Sequence[ChosenVersion], inquiry: SiteAssessor) -> None:
    from fluffle.organiser.patient_table.answers import failures
    from fluffle.organiser.study_table.assessment import missing_results

    missing = dict.fromkeys(sorted(inquiry.silent), "the site did not answer")
    for version in versions:
        missing |= failures(version) | missing_results(version)
    if missing:
        causes = "; ".join(f"{site}: {printable(why, 400)}" for site, why in missing.items())
        _log.warning(
            f"The table is incomplete ({causes}). Repeat this command with --broker when these "
            "sites are ready. An answer that comes until then counts."
        )
        raise typer.Exit(1)


def _assess(version: ChosenVersion, inquiry: SiteAssessor, data: Path | None) -> bool:
    """Returns whether it has read a simulation's data, and found them unchanged."""
    from fluffle.organiser.study_table.assessment import assess_simulated

    is_due = inquiry.again or inquiry.further or not version.findings()
    if not version.experiment.residents:
        if inquiry.further:
            raise UserError("--validator is for sites. In a simulation, set task.validators.")
        if is_due:
            assess_simulated(version, data)
            return True
    elif inquiry.requester.url:
        inquiry.ask(version)
    elif is_due:
        raise UserError(
            f"The sites must first measure the model of {version.folder}. Add --broker."
        )
    return False


def _describe_patients(
    version: ChosenVersion, inquiry: SiteAssessor, data: Path | None, is_checked: bool
) -> None:
    from fluffle.organiser.patient_table import answers

    if not version.experiment.task.columns:
        return
    if version.experiment.residents:
        if (requester := inquiry.requester).url:
            inquiry.silent |= answers.ask_sites(version, requester, inquiry.further, inquiry.again)
    elif inquiry.again or not answers.stored_answers(version):
        try:
            answers.summarise_simulated(version, data, is_checked)
        except UserError as error:  # stored findings give the other tables without the data
            _log.warning(f"The patients cannot be described: {error}")


def _write_patients(tables: Sequence[PatientTable], kind: str, folder: Path) -> None:
    """For programs, each table gets its own file, because its rows are unlike the results."""
    from fluffle.tabular.formats import PAPER_FORMATS, SUFFIXES, export_rows

    for one in tables:
        if one.gaps and (kind not in PAPER_FORMATS or not one.rows()):
            _log.info(one.gaps)
        if kind not in PAPER_FORMATS and one.rows():
            for difference in one.differences():  # these formats have no caption
                _log.warning(difference)
            file = folder / f"{one.name}{SUFFIXES[kind]}"
            try:
                check_own_file(file, lambda content: b"trained" in content)  # one of its columns
                folder.mkdir(exist_ok=True)
                export_rows(one.rows(), kind, file)
                _log.info(f"the table of patients is in {file}")
            except (OSError, UserError) as error:  # the results are there
                _log.warning(f"The table of patients is not written: {error}")


def _write(
    results: Sequence[StudyResult], patients: Sequence[PatientTable], kind: str, out: Path | None
) -> str | None:
    from fluffle.organiser.study_table.columns_and_caption import rows_of, tables_of
    from fluffle.tabular.formats import (
        PAPER_FORMATS,
        export_rows,
        export_tables,
    )

    if kind in PAPER_FORMATS:
        tables = [*map(tables_of, results), *(one.printed() for one in patients)]
        return export_tables([one for some in tables for one in some], kind, out)
    return export_rows([row for result in results for row in rows_of(result)], kind, out)


def _draw(results: Sequence[StudyResult], folder: Path) -> None:
    try:
        with requires_extra("report", "The figures need {}"):
            from fluffle.report.study_figures import save_study_figures
        with explain_os_errors(f"write the figures to {folder}"):
            folder.mkdir(exist_ok=True)
            names = [name for one in results for name, _ in save_study_figures(one, folder)]
    except UserError as error:  # the table is there
        _log.warning(str(error))
        return
    if names:
        _log.info(f"figures in {folder}, as PDF and SVG: {', '.join(names)}")
