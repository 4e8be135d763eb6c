"""``fluffle run``: runs a whole experiment in one command."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import unquote

import typer

from fluffle.base.command_lines import shell_command, started_by
from fluffle.base.errors import UserError
from fluffle.commands import options
from fluffle.commands.summary import STOPPED, exit_with_status, print_json

if TYPE_CHECKING:
    from fluffle.schemas import Experiment

_log = logging.getLogger(__name__)

_URLS = ("url", "proxy", "mlflow")
_OF_ONE_TURN = ("file", "settings", "initial", "data", "one_turn")


@options.credential_options
def run(
    context: typer.Context,
    file: options.ExperimentFile,
    url: options.AnyBroker = "embedded",
    clock: str = "real",
    workers: Annotated[int, typer.Option(min=0)] = 0,
    slots: Annotated[int, typer.Option(min=0)] = 0,
    out: Path | None = None,
    settings: options.Settings = None,
    initial: Path | None = None,
    data: options.Data = None,
    federation: str = "fluffle",
    connect_timeout: float = 30.0,
    tensorboard: Path | None = None,
    mlflow: options.MLflowUri = None,
    wandb: options.WandbDir = None,
    tracker: options.Trackers = None,
    json: options.Json = False,
    accept_changes: options.AcceptChanges = False,
    cluster: Annotated[str | None, typer.Option(metavar="ADDRESS")] = None,
    hosts: options.Hosts = None,
    one_turn: Annotated[str | None, typer.Option(metavar="CLIENT")] = None,
) -> None:
    """Run an experiment, or resume it.

    To run your own task with default settings, write my_task.py:MyTask instead of a file.

    workers: The number of worker processes. 0: clients train in threads of this process.
    slots: The number of clients that train at the same time in each worker. 0: as many as the cores
        allow. Under the virtual clock, each slot of a worker is a process, and 0 means one.
    cluster: Under the virtual clock, train on the workers of this Dask scheduler, such as
        tcp://10.0.0.1:8786. Use Dask only in a network that you trust.
    hosts: Train on the machines in this file, which has one SSH destination on each line. Fluffle
        installs itself there, copies the project, and starts a worker for each GPU. Each worker has
        one slot, unless you set --slots.
    one_turn: Instead of a run, train only this client once, in the main thread, for a debugger or a
        profiler.
    out: Run folder. If this folder contains a run of this experiment, the run is resumed.
    """
    from fluffle.aggregator.ledger.client_rows import stored_names
    from fluffle.aggregator.run_context import RunContext
    from fluffle.base.logs import redirect_logs, to_stderr
    from fluffle.config.lookup import load_source
    from fluffle.config.task_defaults import Folders
    from fluffle.monitor.terminal_display import Display, print_summary
    from fluffle.monitor.tracking import trackers
    from fluffle.plugins.user_code import forget_changed
    from fluffle.results.run_folders import run_folder
    from fluffle.runner.launch import launch
    from fluffle.runner.placement import Placement
    from fluffle.worker.tasks.registry import data_at

    if json:
        context.with_resource(redirect_logs(to_stderr))
    context.with_resource(started_by(command_words(context, without="out")))
    forget_changed()
    experiment, code = load_source(file, settings or [], os.environ, Folders(data, out))
    if one_turn is not None:
        _refuse_options_of_runs(context)
        with data_at(data):
            _print_one_turn(experiment, code, one_turn, initial)
        return
    url = (
        options.broker_for(context, url, clock) if hosts is None else _broker_of_hosts(context, url)
    )
    placement = Placement(url, federation, connect_timeout, workers, slots, cluster).on_hosts(hosts)
    followed = trackers(tensorboard, mlflow, tracker or [], wandb)
    name = experiment.experiment.name
    with run_folder(out, name) as folder, data_at(data), Display(name, quiet=json) as display:
        summary = launch(
            RunContext(experiment, folder, code=code, clock=clock, accept_changes=accept_changes),
            display,
            placement,
            initial=initial,
            trackers=followed,
        )
        display.rest()
        if json:
            print_json(summary)
        else:
            print_summary(display.console, summary, folder, names=stored_names(folder))
        if summary["status"] == "stopped":
            raise log_resume_command(context, folder)
    exit_with_status(summary)


def _broker_of_hosts(context: typer.Context, url: str) -> str:
    """FLUFFLE_BROKER has no effect, because it may be set for other commands in this shell."""
    if not options.is_option_given(context, "url"):
        return "local"
    if url == "embedded":
        raise UserError("Hosts cannot reach a broker inside this process. Remove --broker.")
    return url


def _refuse_options_of_runs(context: typer.Context) -> None:
    """Raises: UserError if the command line has an option that a single turn would ignore."""
    for parameter in context.command.params:
        source = context.get_parameter_source(str(parameter.name))
        if parameter.name not in _OF_ONE_TURN and source and source.name == "COMMANDLINE":
            raise UserError(f"--one-turn makes no run, so remove {parameter.opts[0]}.")


def _print_one_turn(experiment: Experiment, code: Path, client: str, initial: Path | None) -> None:
    from rich.console import Console

    from fluffle.base.sizes import human_bytes
    from fluffle.monitor.terminal_display import print_in_two_columns
    from fluffle.runner.one_turn import one_turn

    update = one_turn(experiment, code, client, initial)
    size = human_bytes(sum(array.nbytes for array in update.tensors.values()))
    rows = [
        ("client", update.client),
        ("examples", f"{update.examples:,}"),
        *((name, f"{value:.4g}") for name, value in update.metrics.items()),
        ("training", f"{update.train_s:.3g} s"),
        ("tensors", f"{len(update.tensors):,}"),
        ("size", size),
    ]
    print_in_two_columns(Console(highlight=False), rows)


def log_resume_command(context: typer.Context, folder: Path) -> typer.Exit:
    """Log the command that resumes this run. Returns the exception that the caller raises."""
    again = shell_command(*command_words(context, without="out"), "--out", folder)
    _log.warning("Stopped. To resume: %s", again)
    return typer.Exit(STOPPED)


def command_words(context: Any, without: str) -> Iterator[str]:
    """Yields the words of this command line. Each option has its main name. A URL that contains
    a password is replaced by the word URL. without: the name of an option to leave out.
    """
    if context.parent is not None:
        yield from command_words(context.parent, without)
        yield str(context.info_name)
    for parameter in context.command.params:
        source = context.get_parameter_source(str(parameter.name))
        value = context.params.get(str(parameter.name))
        if parameter.name == without or source is None or source.name != "COMMANDLINE":
            continue
        for one in value if isinstance(value, list | tuple) else [value]:
            if parameter.param_type_name == "argument":
                yield str(one)
            elif isinstance(one, bool):
                yield parameter.opts[0] if one else parameter.secondary_opts[0]
            else:
                secret = parameter.name in _URLS and _has_password(str(one))
                yield from (parameter.opts[0], "URL" if secret else str(one))


def _has_password(url: str) -> bool:
    """A password may also be in a cluster's later URLs, in a parameter, or in the URL's proxy."""
    without_schemes = unquote(url).replace("://", "")
    return re.search(":.*@|password=", without_schemes) is not None
