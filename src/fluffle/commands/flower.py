"""``fluffle flower``: runs an app that was written for Flower."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from fluffle.commands import options


@options.secure
def flower(
    context: typer.Context,
    app: Path,
    config: Annotated[list[str] | None, typer.Option("--run-config", "-c")] = None,
    settings: options.Settings = None,
    url: options.AnyBroker = "embedded",
    clock: str = "real",
    workers: Annotated[int, typer.Option(min=0)] = 0,
    out: Path | None = None,
    json: options.Json = False,
    accept_changes: options.AcceptChanges = False,
) -> None:
    """Run a Flower app without changes to its code. Each process trains one client at a time.

    The ServerApp's strategy decides how Fluffle aggregates, unless --set chooses another strategy.

    app: The app's folder, as for flwr run.
    config: Change the app's configuration: "lr=0.1 batch-size=32".
    workers: Number of worker processes. 0: clients train in this process.
    out: Run folder. If this folder contains a run of this app, the run is resumed.
    """
    from fluffle.api import Stopped
    from fluffle.commands.run import to_resume
    from fluffle.commands.summary import exit_as, print_json
    from fluffle.flower.running import run_app
    from fluffle.monitor.display import Display, print_summary

    url = options.broker_for(context, url, clock)
    try:
        run = run_app(
            app,
            settings or [],
            config or [],
            os.environ,
            out,
            clock=clock,
            broker=url,
            workers=workers,
            slots=1,
            accept_changes=accept_changes,
            progress=not json,
        )
    except Stopped as stopped:
        raise to_resume(context, stopped.run.folder) from None
    if json:
        print_json(run.summary)
    else:
        with Display(run.experiment.experiment.name, quiet=False) as display:
            print_summary(display.console, run.summary, run.folder)
    exit_as(run.summary)
