"""How much disk space a simulation needs, in multiples of its model."""

import errno
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas import Experiment
from fluffle.simulation.checkpoints import CHECKPOINT, Checkpoint, UnusableCheckpoint
from fluffle.worker.services.client_state_store import ClientStates
from tests.simulation.stopping import TABLES, TASK, Crash, experiment, record, start

pytestmark = pytest.mark.slow

MODEL = 300_000
CLIENTS = TABLES["task"]["clients"]
IN_FLIGHT = TABLES["participation"]["concurrency"]
#: The model and each state have the size ``MODEL``.
LARGE = TASK.replace("(3, 4)", "(3, 25_000)").replace(
    '{"pace": pace}', '{"pace": pace.astype(np.float32)}'
)
#: Updates that do not count, and turns that are issued while a timed-out one goes on.
UNRULY: dict[str, Any] = {
    "participation": {"assignment_deadline_s": 5.0},
    "aggregation": {"max_staleness": 2},
}
DEFAULT: dict[str, Any] = {"aggregation": {"strategy": None}, "training": {"keep_state": False}}


@pytest.fixture
def large(here: Path) -> Path:
    (here / "walk.py").write_text(LARGE)
    return here


def quick(**tables: Any) -> Experiment:
    return experiment(devices={"upload_bytes_per_s": MODEL}, **tables)


def files(folder: Path, pattern: str = "*") -> dict[int, int]:
    """The size of each file, by its number on the disk."""
    found = [path.stat() for path in folder.rglob(pattern) if path.is_file()]
    return {one.st_ino: one.st_size for one in found}


def models(folder: Path, pattern: str = "*") -> float:
    return sum(files(folder, pattern).values()) / MODEL


def refuse_links(monkeypatch: pytest.MonkeyPatch, which: str) -> None:
    """which: "all", or those between the run's states and the rest, as if they had two disks."""
    link = os.link

    def refusing(source: Path, target: Path) -> None:
        if which == "all" or ("clients" in source.parts) != ("clients" in target.parts):
            raise OSError(errno.EXDEV, "no link")
        link(source, target)

    monkeypatch.setattr(os, "link", refusing)


def stops(given: Experiment, folder: Path, events: int) -> Iterator[None]:
    while start(given, folder, events=events).run() == "stopped":
        yield


def test_a_client_has_one_state_which_the_checkpoint_shares(large: Path) -> None:
    run = large / "run"
    for _ in stops(quick(experiment={"versions": 25}), run, events=70):
        assert models(run / "clients") < CLIENTS + IN_FLIGHT
        assert files(run / CHECKPOINT, "states/*") == files(run / "clients")
        assert models(run, "state.zip") < IN_FLIGHT + 3
    assert CLIENTS - 2 < models(run / "clients") < CLIENTS + 2


def test_states_that_did_not_count_do_not_pile_up(here: Path) -> None:
    given = experiment(experiment={"versions": 40}, **UNRULY)
    assert start(given, here / "run").run() == "finished"
    states = ClientStates(here / "run" / "clients")
    with closing(LedgerReader(here / "run")) as ledger:
        assert ledger.count("rejections") > 5
        counted = ledger.client_states()
    kept = {client: states.names("experiment-1", client) for client in counted}
    assert all(name in kept[client] for client, name in counted.items())
    assert sum(map(len, kept.values())) <= CLIENTS + IN_FLIGHT


def test_a_stopped_run_has_the_states_that_its_ledger_names(here: Path) -> None:
    for _ in stops(experiment(), here / "run", events=23):
        states = ClientStates(here / "run" / "clients")
        with closing(LedgerReader(here / "run")) as ledger:
            assert all(states.load("experiment-1", *one) for one in ledger.client_states().items())


def test_a_run_that_ends_with_unused_updates_has_the_states_that_counted(here: Path) -> None:
    given = experiment(
        experiment={"max_minutes": 0.9},
        aggregation={"quorum": 6, "deadline_s": 10.0},
        evaluation={"every_updates": 0},
    )
    assert start(given, here / "run").run() == "finished"
    states = ClientStates(here / "run" / "clients")
    with closing(LedgerReader(here / "run")) as ledger:
        assert ledger.count("updates WHERE disposition = 'unused'") > 1
        assert all(states.load("experiment-1", *one) for one in ledger.client_states().items())


@pytest.mark.parametrize("refused", [None, "all", "between disks"])
def test_a_run_with_states_in_files_continues_from_a_copy(
    large: Path, refused: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    given = quick(**UNRULY)
    assert start(given, large / "whole").run() == "finished"
    if refused:
        refuse_links(monkeypatch, refused)
    assert start(given, large / "first", events=50).run() == "stopped"
    # When the run replaces the checkpoint's states, crashes, and is moved without links and times
    with suppress(Crash):
        start(given, large / "first", events=30, crashes=True).run()
    shutil.copytree("first", "parts")
    for path in (large / "parts").rglob("*.msgpack"):
        os.utime(path, (0, 0))
    before = {path.name: path.stat().st_ino for path in Path("parts").rglob("states/*")}
    assert start(given, large / "parts", events=5).run() == "stopped"
    # Then the next checkpoint has the same files for the same states, wherever it can
    after = {path.name: path.stat().st_ino for path in Path("parts").rglob("states/*")}
    same = before.keys() & after.keys()
    assert len(same) > 5
    assert all((before[name] == after[name]) == (refused != "all") for name in same)
    assert start(given, large / "parts").run() == "finished"
    assert record(large / "parts") == record(large / "whole")


@pytest.mark.parametrize("content", [None, b"other"])
def test_a_state_that_is_lost_or_changed_is_noticed(large: Path, content: bytes | None) -> None:
    start(quick(), large / "run", events=20).run()
    path = next(large.glob(f"run/{CHECKPOINT}/1/states/*"))
    path.unlink()
    if content:
        path.write_bytes(content)
    with pytest.raises(UnusableCheckpoint, match="damaged"):
        Checkpoint(large / "run")


def test_a_run_that_begins_again_leaves_no_earlier_states(here: Path) -> None:
    start(experiment(), here / "run", events=60).run()
    shutil.rmtree(here / "run" / CHECKPOINT)
    start(experiment(), here / "run", events=1).run()
    assert not files(here / "run" / "clients")


def test_the_last_deltas_are_stored_once(large: Path) -> None:
    run = large / "run"
    given = quick(**DEFAULT, participation={"concurrency": None})
    start(given, run, events=80).run()
    before = files(run, "cache_*")
    assert len(before) > CLIENTS / 2
    assert models(run, "state.zip") < CLIENTS
    # A start writes only the deltas that change
    start(given, run, events=12).run()
    assert 0 < len(before.keys() & files(run, "cache_*").keys()) < len(before)


@pytest.mark.parametrize(("tables", "each"), [({}, 2), (DEFAULT, 2), ({}, 3)])
def test_a_run_says_at_its_start_how_much_disk_it_may_need(
    large: Path,
    tables: dict[str, Any],
    each: int,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """each: the models for each client. The default stores its momentum with each version."""
    if each == 3:
        refuse_links(monkeypatch, "all")
    given = quick(**tables)
    start(given, large / "roomy", events=12).run()
    assert "may need" not in caplog.text
    usage = shutil.disk_usage(large)._replace(free=CLIENTS * MODEL)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert start(given, large / "run", events=12).run() == "stopped"
    (said,) = re.findall(r"may need another ([\d.]+) MB in .*run, but only 4.8 MB", caplog.text)
    assert each * CLIENTS < float(said) * 1e6 / MODEL < each * (CLIENTS + (30 if tables else 20))
