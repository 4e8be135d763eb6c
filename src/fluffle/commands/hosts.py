"""``fluffle worker --hosts``: lets other machines join a run, over SSH."""

from pathlib import Path

import typer

from fluffle.base.errors import UserError
from fluffle.commands import options
from fluffle.commands.service import connect, default_name, exit_on_sigterm, serve
from fluffle.hosts.hosts_file import HostsFile
from fluffle.hosts.join_run import HostsService
from fluffle.hosts.ssh import check_installed
from fluffle.hosts.tunnel import Tunnel
from fluffle.worker.datasets.cache import state_folder

#: Options of ``fluffle worker`` that are only for a worker or site on this machine.
_OF_THIS_MACHINE = (
    *("name", "client_id", "journal", "state", "helper_key", "signing_key"),
    *("metrics_port", "metrics_address"),
)


def join(context: typer.Context, file: Path, url: str) -> None:
    """Keep workers on the hosts in this file. context: that of ``fluffle worker``."""
    given = context.params
    for name in _OF_THIS_MACHINE:
        if options.is_option_given(context, name):
            raise UserError(f"--{name.replace('_', '-')} has no effect with --hosts. Remove it.")
    federation = given["federation"]
    if "," in federation:
        raise UserError("Hosts are prepared for one run at a time. Name one --federation.")
    hosts = HostsFile(file)
    check_installed()
    words = ["--federation", federation, "--slots", str(given["slots"])]
    words += ["--lanes", str(given["lanes"])]
    words += ["--simulate-devices"] if given["simulate_devices"] else []
    name = default_name("worker")
    timeout_s = 30.0 if given["connect_timeout"] is None else given["connect_timeout"]
    joining = HostsService(
        hosts,
        connect(url, federation, name, timeout_s),
        Tunnel(url),
        name,
        words,
        state_folder() / "logs",
        stays=given["stay"],
        accepts_changes=given["accept_changes"],
    )
    exit_on_sigterm()
    serve(joining, lambda: None, given["parent"])
