"""A ledger on a network file system needs no shared memory. The tests tell psutil's users that a
local folder is such a file system.
"""

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from fluffle.aggregator.ledger import database
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.base.sqlite_journal_mode import journal_mode
from fluffle.schemas import Experiment
from tests.simulation.stopping import TASK, experiment, record, start


def mount(monkeypatch: pytest.MonkeyPatch, *mounts: tuple[Path | str, str]) -> None:
    listed = [SimpleNamespace(mountpoint=str(place), fstype=kind) for place, kind in mounts]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: listed)


def begun(folder: Path, on_locked: object = None) -> Ledger:
    ledger = Ledger(folder, on_locked=on_locked)
    ledger.open_run(Experiment.model_validate({}), "run", 1)
    ledger.lead()
    return ledger


@pytest.mark.parametrize(
    ("folder", "mode"),
    [
        ("/data/me/run", "DELETE"),
        ("/data/local/run", "WAL"),
        ("/database/run", "WAL"),
        ("/bucket/run", "DELETE"),
        ("/mnt/c/run", "DELETE"),
    ],
)
def test_the_nearest_mount_decides(monkeypatch: pytest.MonkeyPatch, folder: str, mode: str) -> None:
    data = [("/data/local", "xfs"), ("/data", "autofs"), ("/data", "nfs4")]
    mount(monkeypatch, ("/", "ext4"), *data, ("/bucket", "fuse.gcsfuse"), ("/mnt/c", "9p"))
    assert journal_mode(Path(folder)).endswith(mode)


@pytest.mark.parametrize("kind", ["fakeowner", "fuse.grpcfuse", "virtiofs", "prl_fs"])
def test_a_folder_of_a_virtual_machines_host_is_shared(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    mount(monkeypatch, ("/", "overlay"), ("/runs", kind))
    assert journal_mode(Path("/runs/first")).endswith("DELETE")


def test_a_simulation_that_moves_there_continues_without_a_write_ahead_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "walk.py").write_text(TASK)
    folder = tmp_path / "parts"
    assert start(experiment(), tmp_path / "whole").run() == "finished"
    assert start(experiment(), folder, events=30).run() == "stopped"
    mount(monkeypatch, (tmp_path, "nfs"))
    assert start(experiment(), folder, events=30).run() == "stopped"
    assert start(experiment(), folder).run() == "finished"
    assert record(folder) == record(tmp_path / "whole")
    assert [path.name for path in folder.glob(f"{LEDGER}*")] == [LEDGER]
    with closing(sqlite3.connect(folder / LEDGER)) as db:
        assert db.execute("PRAGMA journal_mode").fetchone() == ("delete",)


def test_the_run_waits_for_a_slow_reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mount(monkeypatch, (tmp_path, "nfs"))
    monkeypatch.setattr(database, "_LOCKED_S", 0.01)
    moved_on = []

    def reader_ends() -> None:
        moved_on.append(reader.has_moved_on())
        reader.close()

    with closing(begun(tmp_path, reader_ends)) as ledger:
        reader = LedgerReader(tmp_path)
        reader.query("BEGIN")
        assert "duplicates" not in reader.meta
        ledger.record_duplicate()
        assert (moved_on, ledger.meta["duplicates"]) == ([False], "1")


KILLED = """
import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1])
db.execute("PRAGMA cache_size = 1")
db.execute("UPDATE meta SET value = 'half written' WHERE key = 'status'")
db.executemany("INSERT INTO waiting VALUES (?, ?)", [(n, bytes(4000)) for n in range(50)])
os._exit(0)
"""


def test_a_reader_sees_no_half_transaction_and_leaves_the_journal_to_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mount(monkeypatch, (tmp_path, "nfs"))
    begun(tmp_path).close()
    (tmp_path / "ledger.sha256").unlink()
    subprocess.run([sys.executable, "-c", KILLED, tmp_path / LEDGER], check=True)
    assert b"half written" in (tmp_path / LEDGER).read_bytes()
    with open_ledger(tmp_path) as ledger:
        assert ledger.meta["status"] == "running"
    assert (tmp_path / f"{LEDGER}-journal").exists()
    with closing(Ledger(tmp_path)) as ledger:
        assert (ledger.meta["status"], ledger.count("waiting")) == ("running", 0)
