"""Secrets that Fluffle has written stay on the centre, whatever their names and places are."""

import shutil
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from fluffle.commands.app import app
from fluffle.helper.ledger import HelperLedger
from fluffle.hosts.copied_files import project_tree
from fluffle.results.backup import back_up
from fluffle.schemas import UserError
from fluffle.worker.services.client_state_store import ClientStates
from tests.aggregator.scripted import Federation

BROKER = "--broker amqps://broker.example.org/%2F"
#: Files of a user that resemble secrets.
MINE = {
    "task.py": b'KIND = {"kind": "fluffle-invitation"}\n',
    "VERSION": b"3\n",
    "data/checksum": b"ab" * 32 + b"\n",
    "data/labels.bin": bytes(range(32)),
    "data/weights/first.msgpack": b"\x81\xa1w\x01",
    "data/sweep.json": b'{"method": "grid"}',
    "policies/site.toml": b'name = "north"\n',
}


def fluffle(line: str) -> None:
    done = CliRunner().invoke(app, line.split())
    assert done.exit_code == 0, done.exception


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, content in MINE.items():
        (tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "project" / name).write_bytes(content)
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def write_secrets(folder: Path) -> None:
    fluffle(f"broker definitions {folder}/a.json {folder}/b --declared --site north")
    fluffle(f"site invite south {folder}/c {BROKER} --out {folder}/d.txt")
    fluffle(f"site init {folder}/d.txt {folder}/e")
    fluffle(f"site authority {folder}/f")
    (folder / "f" / "ca.pem").unlink()  # it is public
    HelperLedger(folder / "g").close()
    with closing(ClientStates(folder / "h", memory_bytes=0)) as states:
        states.save("run", "0", "ab", {"own/0": np.ones(3, "float32")}, "")
    Federation(folder / "i", aggregation={"keep_updates": True}).answer(8)
    back_up(folder / "i", folder / "j")


def copied(project: Path) -> set[str]:
    return {file.name for file in project_tree(project).files}


def test_no_secret_travels_and_each_is_named(project, monkeypatch):
    monkeypatch.setenv("NORTH_PASSWORD", "carrot")
    write_secrets(project / "data")
    word = (project / "data" / "b" / "worker").read_text().strip()
    (project / "start.sh").write_text(f"fluffle worker --broker amqp://worker:{word}@broker\n")
    assert copied(project) == set(MINE)
    named = [path.name for path in project_tree(project).secrets]
    assert named == ["a.json", "b", "c", "d.txt", *"efghij", "start.sh"]


@pytest.mark.parametrize("bring", [shutil.copyfile, lambda file, to: to.symlink_to(file)])
def test_no_secret_travels_under_another_name(project, bring):
    (outside := project.parent / "outside").mkdir()
    write_secrets(outside)
    patterns = "a.json b/* c/* d.txt e/password f/* g/helper.key h/*/*/* j/updates/* j/*.sqlite"
    files = [sorted(outside.glob(pattern))[0] for pattern in patterns.split()]
    for number, file in enumerate(files):
        bring(file, project / f"{number}.dat")
    assert copied(project) == set(MINE)


def test_a_link_into_a_run_brings_its_model_but_no_updates(project):
    Federation(run := project.parent / "run").answer(8)
    (run / "model.npz").write_bytes(b"PK")
    for name in ("model.npz", "weights", "ledger.sqlite"):
        (project / name).symlink_to(run / name)
    assert copied(project) == {*MINE, "model.npz"}
    # A run's experiment file can start a new run, whose project is the old run's folder.
    assert not [name for name in copied(run) if name.startswith(("ledger.sqlite", "weights"))]


def test_passwords_may_lie_beside_the_task_but_a_site_is_no_project(project):
    fluffle(f"site invite south . {BROKER}")
    assert copied(project) == set(MINE)
    fluffle("site init south.invitation.json site")
    with pytest.raises(UserError, match="would copy the site's folder"):
        project_tree(project / "site")
