"""What the user learns about a login, before the host installs anything."""

import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from fluffle.base.errors import UserError
from fluffle.config.lookup import load_source
from fluffle.hosts import host_supervisor, ssh
from fluffle.hosts.agent import main
from fluffle.hosts.group import Hosts
from fluffle.hosts.hosts_file import HostsFile
from fluffle.hosts.job import WORKER, job_for
from fluffle.hosts.preflight import HostRequirements
from fluffle.hosts.tunnel import Tunnel
from fluffle.schemas import Plan
from fluffle.schemas.metadata.provenance import DataDescription
from tests.hosts.machines import Rental
from tests.integration.processes import wait_until
from tests.left_out import Lack


def test_a_question_of_a_login_script_is_named_and_not_answered(
    rental: Rental, project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = 'echo "Do you agree?"; read -r reply; echo "[$reply]" > reply'
    host = rental.started("curious", f"ForceCommand {script}")
    experiment, _ = load_source(project / "experiment.toml", [], {})
    plan = Plan.of(experiment, "delta", code=project)
    expected = HostRequirements(plan=plan, description=DataDescription())
    file = HostsFile(rental.file())
    job = job_for(expected, Tunnel("amqp://worker:carrot@127.0.0.1:1"), WORKER, project, file)
    hosts = Hosts(file, job, tmp_path)
    log = tmp_path / "host-curious.log"
    log.touch()
    monkeypatch.setattr(host_supervisor, "_SLOW_LOGIN_S", 0)
    monkeypatch.setattr(host_supervisor, "_FIRST_PAUSE_S", 3600)
    hosts.prepare()
    try:
        wait_until(lambda: "Do you agree?" in log.read_text())
        wait_until(lambda: "has not started the command yet" in log.read_text())
        monkeypatch.setattr(host_supervisor, "_LOGIN_S", 0)  # the centre's patience ends
        with pytest.raises(UserError, match=r"Do you agree\?.*ask a question.*\|\| return"):
            hosts.wait_for_first(lambda rows: None)
    finally:
        hosts.stop()
    reply = host.home / "reply"
    wait_until(lambda: reply.exists() and reply.read_text())
    assert reply.read_text() == "[]\n"


@pytest.mark.skipif(not shutil.which("ssh"), reason=Lack.SSHD)
def test_a_host_gets_no_agent_although_the_user_forwards_it(tmp_path: Path) -> None:
    (config := tmp_path / "config").write_text("ForwardAgent yes\nForwardX11 yes\n")
    (file := tmp_path / "hosts.txt").write_text(f"ssh -F {config} 127.0.0.1\n")
    command = ssh._command(HostsFile(file).destinations[0], "-G")  # only prints the settings
    settings = subprocess.check_output(command, text=True).splitlines()
    assert {"forwardagent no", "forwardx11 no"} <= set(settings)


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0"])
def test_only_a_tunnel_on_all_addresses_causes_a_warning(
    address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.socket() as tunnel:
        tunnel.bind((address, 0))
        main._check_tunnel(tunnel.getsockname()[1])
    # Only Linux has a second address on its loopback interface.
    is_noticed = address == "0.0.0.0" and sys.platform == "linux"
    assert ("GatewayPorts" in capsys.readouterr().out) == is_noticed
