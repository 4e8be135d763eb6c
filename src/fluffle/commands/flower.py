"""``fluffle flower``: runs an app that was written for Flower."""

import os
from pathlib import Path
from typing import Annotated

import typer

from fluffle.base.command_lines import started_by
from fluffle.commands import options


@options.credential_options
def flower(
    context: typer.Context,
    app: Path,
    config: Annotated[list[str] | None, typer.Option("--run-config", "-c")] = None,
    node_config: Annotated[list[str] | None, typer.Option()] = None,
    federation_config: Annotated[list[str] | None, typer.Option()] = None,
    settings: options.Settings = None,
    url: options.AnyBroker = "embedded",
    clock: str = "real",
    workers: Annotated[int, typer.Option(min=0)] = 0,
    out: Path | None = None,
    json: options.Json = False,
    accept_changes: options.AcceptChanges = False,
) -> None:
    """Run a Flower app without changes to its code. Each process trains one client at a time.

    The ServerApp runs as it is, unless --set chooses one of Fluffle's strategies.

    app: The app's folder, as for flwr run.
    config: Change the app's configuration: "lr=0.1 batch-size=32".
    node_config: The nodes' own configuration: "path='data/a'". Give it once for all nodes, or once
        for each node.
    federation_config: As for flwr run: "num-supernodes=20".
    workers: Number of worker processes. 0: clients train in this process.
    out: Run folder. If this folder contains a run of this app, the run is resumed.
    """
    from fluffle.api import Stopped
    from fluffle.commands.run import command_words, log_resume_command
    from fluffle.commands.summary import exit_with_status, print_json
    from fluffle.flower import apps
    from fluffle.flower.run_options import RunOptions
    from fluffle.flower.running import run_app
    from fluffle.monitor.terminal_display import Display, print_summary
    from fluffle.runner.placement import Placement

    context.with_resource(started_by(command_words(context, without="out")))
    found = apps.with_federation_config(apps.read_app(app), federation_config or [])
    request = RunOptions(
        found,
        apps.run_config(found, config or []),
        [apps.node_config(text) for text in node_config or []],
        settings or [],
        os.environ,
        out,
        clock,
        Placement(options.broker_for(context, url, clock), workers=workers, slots=1),
        accept_changes=accept_changes,
        progress=not json,
    )
    try:
        run = run_app(request)
    except Stopped as stopped:
        raise log_resume_command(context, stopped.run.folder) from None
    if json:
        print_json(run.summary)
    else:
        with Display(run.experiment.experiment.name, quiet=False) as display:
            print_summary(display.console, run.summary, run.folder)
    exit_with_status(run.summary)
