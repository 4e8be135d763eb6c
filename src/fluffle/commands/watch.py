"""``fluffle watch``: a web page that shows runs."""

import signal
from pathlib import Path
from typing import Annotated

import typer

from fluffle.base.errors import UserError, requires_extra
from fluffle.commands import options


@options.credential_options
def watch(
    folders: Annotated[list[Path] | None, typer.Argument()] = None,
    url: Annotated[str, typer.Option("--broker", envvar="FLUFFLE_BROKER")] = "",
    federation: str = "fluffle",
    port: Annotated[int, typer.Option(min=0, max=65535)] = 8080,
    address: str = "127.0.0.1",
) -> None:
    """Show runs in a browser: curves, clients in training, queues and rejections.

    The command only reads run folders and brokers. Ctrl-C stops the page, not the run.

    folders: Run folders, or folders that contain runs. The page also shows runs that start later.
    url: Also show the runs on this broker. The command works on any machine that can connect to the
    broker.
    federation: The prefix of the names of all queues and exchanges on the broker. To watch several
        federations, separate their prefixes by commas.
    port: The port on this machine. 0: any free port.
    address: The address to listen on. In a container, use 0.0.0.0 and publish the port on
        127.0.0.1.
    """
    folders = folders or []
    url = options.broker_of(url)
    if not folders and not url:
        raise UserError("Pass a run folder, a folder that contains runs, or --broker amqp://….")
    for folder in folders:
        if folder.exists() and not folder.is_dir():
            raise UserError(
                f"{folder} is a file. Pass a run folder, or a folder that contains runs."
            )
    with requires_extra("watch", "The page needs {}"):
        from fluffle.monitor.live.server import LiveServer
    from fluffle.monitor.live.run_discovery import RunDiscovery

    federations = []
    if url:
        from fluffle.monitor.live.broker_reader import BrokerReader

        federations = [BrokerReader(url, name) for name in options.federations_of(federation)]
    server = LiveServer(RunDiscovery(folders, federations), port, address)
    for one in federations:
        one.start()
    typer.echo(f"Watching at {server.url}  (Ctrl-C stops the page)")
    for folder in folders:
        if not folder.exists():
            typer.echo(f"There is no folder {folder.absolute()} yet. The page waits for it.")
    # Handle SIGTERM as a normal end; uvicorn would end with the signal.
    signal.signal(signal.SIGTERM, lambda *_: server.end())
    server.serve()
    for one in federations:
        one.end()
