"""The command ``fluffle``: all commands, and the options before them."""

from __future__ import annotations

import os
from collections.abc import Callable
from importlib.metadata import version
from typing import Annotated

import typer

from fluffle.base import logs
from fluffle.base.errors import UserError
from fluffle.commands import audit, broker, data, options, site, study
from fluffle.commands.aggregator import aggregator
from fluffle.commands.backup import backup
from fluffle.commands.baselines import baselines
from fluffle.commands.doctor import doctor
from fluffle.commands.evaluator import evaluator
from fluffle.commands.export import export
from fluffle.commands.flower import flower
from fluffle.commands.helper import helper
from fluffle.commands.init import init
from fluffle.commands.keys import keys
from fluffle.commands.report import report
from fluffle.commands.results import results
from fluffle.commands.rollback import rollback
from fluffle.commands.run import run
from fluffle.commands.show import show
from fluffle.commands.statistics import statistics
from fluffle.commands.status import status
from fluffle.commands.sweep import sweep
from fluffle.commands.verify import verify
from fluffle.commands.watch import watch
from fluffle.commands.worker import worker

app = typer.Typer(
    help="Asynchronous federated learning over RabbitMQ, also with slow and absent clients.",
    no_args_is_help=True,
    rich_markup_mode="markdown",  # Rich would read [cost] as a style
    pretty_exceptions_enable=False,
)


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"fluffle {version('fluffle')}")
        raise typer.Exit


@app.callback()
def fluffle(
    context: typer.Context,
    log_level: Annotated[
        str, typer.Option(envvar="FLUFFLE_LOG_LEVEL", help="debug, info, warning or error.")
    ] = "info",
    log_format: Annotated[
        str, typer.Option(envvar=logs.FORMAT, help="text, or json: one JSON object per line.")
    ] = "text",
    _version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version."
        ),
    ] = False,
) -> None:
    """Asynchronous federated learning over RabbitMQ, also with slow and absent clients."""
    level = log_level.lower()
    if level not in logs.LEVELS:
        raise UserError(f"--log-level {log_level}: choose {', '.join(logs.LEVELS)}")
    if log_format == "text":
        context.with_resource(logs.installed(level, "text"))
    elif log_format == "json":
        context.with_resource(logs.installed(level, "json"))
    else:
        raise UserError(f"--log-format {log_format}: choose text or json")
    # Worker processes of a run use the same settings.
    os.environ.update({"FLUFFLE_LOG_LEVEL": level, logs.FORMAT: log_format})


#: The commands by who needs them, each with its line in ``fluffle --help``. A line of up to 63
#: characters fits a terminal with 80 columns.
_GROUPS: dict[str, dict[Callable[..., None] | typer.Typer, str]] = {
    "To begin": {
        init: "Write the files of a first project.",
        run: "Run an experiment on this machine, or resume it.",
        watch: "Show runs live in a browser.",
        keys: "Explain the keys of an experiment file.",
        doctor: "Check what this machine has and lacks.",
    },
    "For researchers": {
        sweep: "Run an experiment with many settings and seeds.",
        baselines: "Train on pooled data and on each client alone, to compare.",
        flower: "Run a Flower app without changes to its code.",
        data.app: "Fetch and inspect data sets.",
    },
    "For results": {
        show: "Show a run's result, settings and software versions.",
        report: "Write a page with figures about one run or several.",
        results: "Write a table with a row for each run.",
        export: "Write a run's model or metrics to a file.",
        verify: "Check that a run's record is complete and consistent.",
    },
    "For operators of a federation": {
        broker.app: "Prepare a RabbitMQ server.",
        aggregator: "Lead a run: combine updates into versions of the model.",
        worker: "Train the clients of a run.",
        evaluator: "Measure versions of the model on held-out examples.",
        helper: "Unmask sums of updates for secure aggregation.",
        status: "Show how far a run is, and what it waits for.",
        backup: "Copy a run, even while its aggregator works.",
        rollback: "Start again from an older version.",
    },
    "For sites, and organisers of studies": {
        site.app: "Run a site, or invite one.",
        study.app: "Propose a study to sites, and see who has approved.",
        statistics: "Ask sites for statistics of their training examples.",
        audit.app: "Look at the audit log of a site.",
    },
}

for group, commands in _GROUPS.items():
    for command, line in commands.items():
        if isinstance(command, typer.Typer):
            app.add_typer(command, short_help=line, rich_help_panel=group)
        else:
            app.command(cls=options.Command, short_help=line, rich_help_panel=group)(command)
