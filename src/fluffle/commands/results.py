"""``fluffle results``: the results of runs as a table, for other programs and for papers."""

import logging
from pathlib import Path
from typing import Annotated

import typer

from fluffle.base.errors import UserError
from fluffle.base.output_files import check_output_file
from fluffle.commands import options
from fluffle.commands.sweep import Target

_log = logging.getLogger(__name__)


def results(
    context: typer.Context,
    folders: list[Path],
    kind: Annotated[str, typer.Option("--format")] = "csv",
    out: Path | None = None,
    over_seeds: Annotated[bool, typer.Option("--over-seeds")] = False,
    columns: Annotated[str | None, typer.Option(metavar="A,B,…")] = None,
    caption: Annotated[bool, typer.Option("--caption")] = False,
    names: options.Names = None,
    target: Target = None,
    json: options.OneObject = False,
) -> None:
    """Write a table with a row for each run: its results, and the settings that differ between
    runs.

    folders: Folders of runs or sweeps, or a folder that contains runs.
    kind: csv, parquet, json, latex (booktabs) or markdown.
    out: Output file. Default: stdout.
    over_seeds: Write one row for each setting, with mean and standard deviation over its seeds
        and folds. Unfinished runs are named and left out.
    columns: The results to show beside the settings, such as accuracy,time_s. Default: all results;
    with latex or markdown, only the metric of best_by, the accuracy and the time.
    caption: With latex or markdown: add a caption that names the seeds and settings. LaTeX then
        chooses where the table stands on the page.
    json: The same as --format json.
    """
    from fluffle.base.logs import redirect_logs, to_stderr
    from fluffle.results.completion import only_finished
    from fluffle.results.run_inputs import inputs_of
    from fluffle.run_object import Run
    from fluffle.sweeps import results as made
    from fluffle.tabular.formats import (
        PAPER_FORMATS,
        SUFFIXES,
        check_format,
    )

    context.with_resource(redirect_logs(to_stderr))
    kind = "json" if json else kind
    check_format(kind)
    is_printed = kind in PAPER_FORMATS
    if caption and not is_printed:
        raise UserError(f"--format {kind} has no caption. Remove --caption, or choose latex.")
    note = ""
    if over_seeds:
        folders, note = only_finished(made.planned_folders(folders))
    rows = made.rows_of(folders, target)
    if not rows and note:
        raise UserError(f"{note} Let them finish, or remove --over-seeds to see each run.")
    if not rows:
        raise UserError("There are no results yet: no run in these folders has a version.")
    if note:
        _log.warning("%s", note)
    if names:
        rows = made.with_names(rows, names)
    if over_seeds or is_printed:
        made.warn_of_unlike(rows)
    text_of = ""
    if caption:
        text_of = f"{made.caption_of(rows, Run(rows[0]['run']), over_seeds)} {note}".rstrip()
    experiments = [Run(row["run"]).experiment for row in rows if is_printed]
    deciding = made.deciding_columns(rows, experiments)
    if any(one.residents for one in experiments):
        typer.echo(
            "This table does not hide the sites' small counts, which an accuracy can give away. "
            "For a publication, use fluffle study table.",
            err=True,
        )
    rows = made.with_baselines(rows)
    if over_seeds:
        rows = made.over_seeds(rows, made.settings_in(rows))
    if out is not None:
        check_output_file(out, [SUFFIXES[kind]], "--out", inputs_of(made.run_folders(folders), out))
    wanted = [name.strip() for name in columns.split(",")] if columns else []
    text = made.write_rows(
        rows, kind, out, wanted=wanted, target=target, caption=text_of, deciding=deciding
    )
    typer.echo(out if text is None else text, nl=text is None)
