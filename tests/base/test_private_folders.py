"""With the usual umask, other users of the machine can read no updates and no states."""

import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.rollback import prepare_rollback
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.helper.ledger import HelperLedger
from fluffle.results.backup import back_up
from fluffle.sweeps.archives import pack_folder, unpack_folder


class Means(fl.ArrayTask):
    def weights(self):
        return {"mean": np.zeros(4, "float32")}

    def client_indices(self, client):
        return np.arange(50)

    def train(self, weights, client, rng, state):
        mine = rng.normal(size=4).astype("float32")
        return {"mean": mine}, 50, {"loss": 0.0}, {}

    def evaluate(self, weights):
        return {"loss": 0.0}


SETTINGS = {"task": {"name": Means, "clients": 3}, "experiment": {"versions": 1}}


@pytest.fixture(autouse=True)
def usual_umask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    before = os.umask(0o022)
    yield
    os.umask(before)


def run(out: str | None, versions: int = 2, clock: str = "virtual") -> Path:
    made = fl.run(task=Means, clients=3, versions=versions, clock=clock, out=out, progress=False)
    return made.folder


def mode_of(path: str | Path) -> int:
    return Path(path).stat().st_mode & 0o777


def open_files(path: Path) -> list[Path]:
    """The files that another user can reach and read."""
    if not mode_of(path) & 0o077:
        return []
    return [file for one in path.iterdir() for file in open_files(one)] if path.is_dir() else [path]


def open_up(folder: Path) -> None:
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)


def test_a_run_and_its_copies_are_private_and_their_parents_are_not():
    folder = run(None)
    back_up(folder, Path("backups/monday"))
    with open_ledger(folder) as ledger:
        prepare_rollback(ledger, 2, [], Path("again"))
    unpack_folder(pack_folder(folder), Path("returned"))
    HelperLedger(Path("helper")).close()
    assert {*map(mode_of, (folder, "backups/monday", "again", "returned", "helper"))} == {0o700}
    assert mode_of("runs") == mode_of("backups") == 0o755


@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_an_open_folder_becomes_private_when_its_run_continues(clock):
    folder = run("run", clock=clock)
    fl.load(folder).export("npz", 2)
    fl.load(folder).export("csv")
    (folder / ".DS_Store").touch()
    open_up(folder)
    assert mode_of(run("run", 3, clock)) == 0o700


def test_a_sweep_is_private_also_if_it_was_open():
    for _ in range(2):
        fl.sweep(SETTINGS, seeds=2, out="sweep", progress=False)
        assert mode_of("sweep") == 0o700
        open_up(Path("sweep"))


def test_a_folder_with_other_things_keeps_its_mode_and_shows_no_updates():
    (folder := Path("home")).mkdir()
    (folder / ".profile").touch()
    for versions in (2, 3):
        run("home", versions)
        shown = [file.name for file in open_files(folder)]
        assert mode_of(folder) == 0o755
        assert ".profile" in shown
        assert not [name for name in shown if "msgpack" in name or "sqlite" in name]
        open_up(folder)
