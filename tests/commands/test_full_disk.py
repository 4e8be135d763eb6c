"""Commands whose first files find no room: one line, and exit code 2."""

import subprocess
import sys
from pathlib import Path

import pytest

from fluffle.site.setup.folder import SiteFolder
from fluffle.site.setup.invitation import Invitation
from tests.runs import write_run

pytestmark = pytest.mark.slow


def says(*words: object, room: int = 0) -> str:
    """What a command says that may write no file of more than ``room`` blocks."""
    done = subprocess.run(
        ["sh", "-c", f'ulimit -f {room}; exec "$@"', "sh", sys.executable, "-m", "fluffle"]
        + [str(word) for word in words],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 2, done.stderr
    assert "Traceback" not in done.stderr
    return done.stderr.strip().splitlines()[-1]


def test_a_site_that_cannot_write_its_number_says_so(tmp_path: Path) -> None:
    folder = tmp_path / "site"
    SiteFolder.make(folder, Invitation("lab", "amqps://lab@localhost/%2F", "fluffle", "word"))
    assert says("site", "join", folder) == f"fluffle: Cannot write {folder}/pid: File too large"


@pytest.mark.nightly
@pytest.mark.usefixtures("rabbitmq")
def test_a_private_node_that_cannot_write_its_settings_says_so(tmp_path: Path) -> None:
    said = says("run", "experiments/synthetic.toml", "--broker", "local", "--out", tmp_path / "run")
    assert f"cannot write to {tmp_path}/run: File too large" in said
    assert "free some disk space" in said


@pytest.mark.nightly
def test_a_copy_that_finds_no_room_does_not_blame_the_run(tmp_path: Path) -> None:
    write_run(tmp_path / "run")
    said = says("backup", tmp_path / "run", tmp_path / "copy", room=80)  # enough to read the run
    assert f"cannot write to {tmp_path}/copy" in said
    assert "damaged" not in said
