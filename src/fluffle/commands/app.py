"""The command ``fluffle``: the list of all commands, and the options before them.

A command's module is imported when the command runs. It has the command's name, and contains a
function of this name, or the subcommands in ``app``.
"""

import os
from collections.abc import Iterator, Mapping
from copy import copy
from functools import cache
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from fluffle.base import logs
from fluffle.base.errors import UserError
from fluffle.base.imports import gc_disabled
from fluffle.commands.help_text import PlainGroup

#: The commands by who needs them, each with its line in ``fluffle --help``. A line of up to 63
#: characters fits a terminal with 80 columns.
_GROUPS: dict[str, dict[str, str]] = {
    "To begin": {
        "init": "Write the files of a first project.",
        "run": "Run an experiment on this machine, or resume it.",
        "watch": "Show runs live in a browser.",
        "keys": "Explain the keys of an experiment file.",
        "doctor": "Check what this machine has and lacks.",
    },
    "For researchers": {
        "sweep": "Run an experiment with many settings and seeds.",
        "baselines": "Train on pooled data and on each client alone, to compare.",
        "flower": "Run a Flower app without changes to its code.",
        "data": "Fetch and inspect data sets.",
    },
    "For results": {
        "show": "Show a run's result, settings and software versions.",
        "report": "Write a page with figures about one run or several.",
        "results": "Write a table with a row for each run.",
        "export": "Write a run's model or metrics to a file.",
        "verify": "Check that a run's record is complete and consistent.",
    },
    "For operators of a federation": {
        "broker": "Prepare a RabbitMQ server.",
        "aggregator": "Lead a run: combine updates into versions of the model.",
        "worker": "Train the clients of a run.",
        "evaluator": "Measure versions of the model on held-out examples.",
        "helper": "Unmask sums of updates for secure aggregation.",
        "status": "Show how far a run is, and what it waits for.",
        "backup": "Copy a run, even while its aggregator works.",
        "rollback": "Start again from an older version.",
    },
    "For sites, and organisers of studies": {
        "site": "Run a site, or invite one.",
        "study": "Propose a study to sites, and see who has approved.",
        "statistics": "Ask sites for statistics of their training examples.",
        "audit": "Look at the audit log of a site.",
    },
}
_LISTED: dict[str, dict[str, Any]] = {
    name: {"short_help": line, "rich_help_panel": group}
    for group, commands in _GROUPS.items()
    for name, line in commands.items()
}


@cache
def _load(name: str) -> Any:
    """Imports a command. Its type is Click's, or that of Typer's copy of Click."""
    listed = _LISTED[name]
    with gc_disabled():
        from fluffle.commands.options import Command

        module = import_module(f"fluffle.commands.{name}")
    parent = typer.Typer(rich_markup_mode=app.rich_markup_mode)
    if hasattr(module, "app"):
        parent.add_typer(module.app, cls=PlainGroup, **listed)
    else:
        parent.command(cls=Command, **listed)(getattr(module, name))
    return typer.main.get_group(parent).commands[name]


class _LazyCommands(Mapping[str, Any]):
    def __getitem__(self, name: str) -> Any:
        return _load(name)

    def __iter__(self) -> Iterator[str]:
        return iter(_LISTED)

    def __len__(self) -> int:
        return len(_LISTED)


class _LazyGroup(PlainGroup):
    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = _LazyCommands()  # type: ignore[assignment]

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.commands)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the list of commands without importing them."""
        outline = copy(self)
        outline.commands = {name: TyperCommand(name, **line) for name, line in _LISTED.items()}
        TyperGroup.format_help(outline, ctx, formatter)


app = typer.Typer(
    cls=_LazyGroup,
    help="Asynchronous federated learning over RabbitMQ, also with slow and absent clients.",
    no_args_is_help=True,
    rich_markup_mode="markdown",  # Rich would read [cost] as a style
    pretty_exceptions_enable=False,
)


def _print_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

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
        context.with_resource(logs.command_logging(level, "text"))
    elif log_format == "json":
        context.with_resource(logs.command_logging(level, "json"))
    else:
        raise UserError(f"--log-format {log_format}: choose text or json")
    # Worker processes of a run use the same settings.
    os.environ.update({"FLUFFLE_LOG_LEVEL": level, logs.FORMAT: log_format})
