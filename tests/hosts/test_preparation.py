"""Hosts with a real sshd get their files and packages. Their workers only check themselves."""

import hashlib
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from fluffle.base.errors import UserError
from fluffle.config.lookup import load_source
from fluffle.hosts.agent.connection import PART_BYTES
from fluffle.hosts.group import Hosts
from fluffle.hosts.hosts_file import HostsFile
from fluffle.hosts.job import WORKER, job_for
from fluffle.hosts.preflight import HostRequirements
from fluffle.hosts.tunnel import Tunnel
from fluffle.schemas import Plan
from fluffle.schemas.metadata.provenance import DataDescription
from tests.hosts import images
from tests.hosts.machines import Machine, Rental, own
from tests.hosts.projects import VERSION, write_wheel
from tests.integration.processes import wait_until

pytestmark = [pytest.mark.network, pytest.mark.timeout(1500), pytest.mark.slow]

#: A package that pip builds without a download.
BACKEND = """
import pathlib, zipfile

def build_wheel(folder, *_):
    with zipfile.ZipFile(f"{folder}/goals-1-py3-none-any.whl", "w") as wheel:
        wheel.write("goals.py")
        about = "Metadata-Version: 2.1\\nName: goals\\nVersion: 1"
        wheel.writestr("goals-1.dist-info/METADATA", about)
        wheel.writestr("goals-1.dist-info/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true")
        wheel.writestr("goals-1.dist-info/RECORD", "")
    return "goals-1-py3-none-any.whl"
"""
PYPROJECT = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'


@contextmanager
def ready(rental: Rental, host: Machine, project: Path) -> Iterator[Callable[[], str]]:
    """Prepare a host. Yields a function that returns its log."""
    experiment, _ = load_source(project / "experiment.toml", [], {})
    plan = Plan.of(experiment, "delta", code=project)
    expected = HostRequirements(plan=plan, description=DataDescription())
    file = HostsFile(rental.file(host))
    # The workers get no signal to train, so they never connect.
    job = job_for(expected, Tunnel("amqp://worker:carrot@127.0.0.1:1"), WORKER, project, file)
    log = project.parent / "logs" / f"host-{host.name}.log"
    log.unlink(missing_ok=True)
    hosts = Hosts(file, job, log.parent)
    hosts.prepare()
    try:
        hosts.wait_for_first(lambda rows: None)
        yield log.read_text
    finally:
        hosts.stop()
        wait_until(lambda: not host.processes("python"))


def printed(host: Machine, code: str) -> str:
    """Returns what this code prints in the Python of the host's worker."""
    python = host.workers()[0].cmdline()[0]
    return subprocess.check_output([python, "-I", "-B", "-c", code], text=True).strip()


@pytest.mark.nightly
def test_a_server_without_pip_installs_only_what_has_changed(rental: Rental, project: Path) -> None:
    # Given a host without pip, with a home on NFS, and with an environment that nobody uses
    programs = images.python_without_pip(rental.folder / "python")
    variables = {"PATH": f"{programs}:/usr/bin:/bin", **images.with_locks_of_nfs(rental.folder)}
    host = rental.started("server", variables=variables | {"PIP_USER": "1"})
    environments = host.cache / "envs"
    environments.unlink()
    (environments / "old-0").mkdir(parents=True)
    (environments / "old-0.use").touch()
    os.utime(environments / "old-0.use", (0, time.time() - 8 * 24 * 3600))
    own(environments, *environments.iterdir())
    library = project / "mylib"
    library.mkdir()
    (library / "pyproject.toml").write_text(PYPROJECT)
    (library / "backend.py").write_text(BACKEND)
    (library / "goals.py").write_text("GOAL = 'old'")
    write_wheel(project / "wheels", "beets", "KIND = 'old'")
    listed = f"carrots=={VERSION}\nbeets=={VERSION}\n./mylib\n"
    (project / "requirements.txt").write_text(listed)
    versions = "import goals, beets; print(goals.GOAL, beets.KIND)"
    with ready(rental, host, project) as log:
        assert "getting pip from the centre" in log()
        assert printed(host, versions) == "old old"

    # When two packages get other code under the same version, and one more is listed
    (library / "goals.py").write_text("GOAL = 'new'")
    write_wheel(project / "wheels", "beets", "KIND = 'new'")
    write_wheel(project / "wheels", "leeks")
    (project / "requirements.txt").write_text(f"{listed}leeks=={VERSION}\n")
    with ready(rental, host, project) as log:
        assert printed(host, versions) == "new new"
        (installed,) = [line for line in log().splitlines() if "Successfully installed" in line]
        assert installed.endswith(f"installed beets-{VERSION} goals-1 leeks-{VERSION}")
    assert len([one for one in environments.iterdir() if one.is_dir()]) == 1


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.nightly
def test_a_large_file_continues(rental: Rental, project: Path, is_damaged: bool) -> None:
    host = rental.started("far")
    with ready(rental, host, project):
        (copy,) = host.cache.glob("files/project-*-0")
    content = np.random.default_rng(0).bytes(8 * PART_BYTES)
    (project / "scans.bin").write_bytes(content)
    # Given what a copy leaves that breaks off in the seventh part
    begun = Path(f"{copy}.{hashlib.sha256(content).hexdigest()}.unfinished")
    begun.write_bytes(content[int(is_damaged) : 6 * PART_BYTES + 100])
    own(begun)
    if is_damaged:
        with pytest.raises(UserError, match="so it is copied again"), ready(rental, host, project):
            pass
    with ready(rental, host, project) as log:
        assert f"copying 1 file ({'2.1 MB' if is_damaged else '524 kB'})" in log()
    assert (copy / "scans.bin").read_bytes() == content


@pytest.mark.nightly
def test_a_second_factor_is_typed_once_by_the_user(rental: Rental, project: Path) -> None:
    # Given a connection that the user keeps open, and a host that now accepts no new login
    host = rental.started("cluster")
    with rental.config.open("a") as config:
        config.write(f' ControlPath "{rental.folder}/shared"\n')
    ssh = ["ssh", "-F", rental.config]
    with subprocess.Popen([*ssh, "-M", "-N", "cluster"]) as master:
        try:
            wait_until((rental.folder / "shared").exists)
            (host.folder / "authorized").write_text("")

            def tunnels() -> list[object]:
                sockets = [one for session in host.sessions() for one in session.net_connections()]
                return [one for one in sockets if one.status == "LISTEN"]

            with ready(rental, host, project):
                assert tunnels()
            wait_until(lambda: not tunnels())
            assert master.poll() is None
        finally:
            master.terminate()
