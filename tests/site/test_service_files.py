"""A site that a service manager starts, and that somebody stops."""

import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fluffle.site.setup.folder import SiteFolder
from fluffle.site.setup.invitation import Invitation
from fluffle.site.setup.service_files import WRITERS
from tests.cli import says
from tests.site.proposals import refusal

LOCKS = "import filelock, sys\nwith filelock.FileLock(sys.argv[1]): input('locked\\n')"


@pytest.fixture
def site(tmp_path: Path) -> SiteFolder:
    invitation = Invitation("lab", "amqp://lab@127.0.0.1:1/%2F", "fluffle", "word")
    return SiteFolder.make(tmp_path / "the site 5%", invitation, str(tmp_path / "drive/data"))


def unit_of(site: SiteFolder) -> dict[str, list[str]]:
    WRITERS["systemd"](site)
    lines = (site.folder / "fluffle-lab.service").read_text().replace("%%", "%").splitlines()
    pairs = (line.split("=", 1) for line in lines if line[:1].isalpha())
    return {key: shlex.split(value) for key, value in pairs}


def test_a_unit_can_store_models_of_the_hub(site: SiteFolder) -> None:
    unit = unit_of(site)
    assert unit["Environment"] == [f"HF_HOME={unit['ReadWritePaths'][0]}/huggingface"]


def test_a_unit_leaves_child_processes_to_the_site(site: SiteFolder) -> None:
    unit = unit_of(site)
    assert (unit["KillMode"], unit["OOMPolicy"]) == (["mixed"], ["continue"])
    assert not {"RestrictNamespaces", "SystemCallFilter"} & {*unit}


@pytest.mark.slow
def test_a_unit_starts_a_site_again_whose_data_are_not_mounted_yet(site: SiteFolder) -> None:
    unit = unit_of(site)
    done = subprocess.run(unit["ExecStart"], capture_output=True, text=True, timeout=120)
    assert "there is no data at" in done.stderr
    assert done.returncode == 75
    assert "75" not in unit["RestartPreventExitStatus"]
    assert "remote-fs.target" in unit["After"]


@contextmanager
def locking(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    words = [sys.executable, "-c", LOCKS, str(folder / ".lock")]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield process


def test_leaving_ends_no_process_but_that_of_the_site(
    site: SiteFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fluffle.site.setup.process_lock._FIND_S", 0)
    with locking(site.folder) as own, locking(tmp_path) as stranger:
        # A site in a container writes a number that another process has here
        (site.folder / "pid").write_text(str(stranger.pid))
        assert "another container" in refusal("site", "leave", str(site.folder))
        assert (own.poll(), stranger.poll()) == (None, None)
        (site.folder / "pid").write_text(str(own.pid))
        assert "has left" in says("site", "leave", site.folder)
