"""A ledger on several hosts: whoever is killed whenever, what was acked is everywhere, once."""

import random
import shutil
import sqlite3
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from fluffle.aggregator.ledger import pruning
from fluffle.aggregator.ledger.change_capture import RecordingConnection
from fluffle.aggregator.ledger.weights_store import StaleLeader
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.replication import log_entry, replica
from fluffle.aggregator.replication.log_entry import LogEntry, LogPosition
from fluffle.aggregator.replication.mirror import FolderMirror
from fluffle.aggregator.replication.replica import Replica
from fluffle.aggregator.verify import verify
from fluffle.broker import Closed, Envelope
from fluffle.schemas import Experiment, UserError
from tests.aggregator.ledger.records import made, update_record

#: Where a leader dies, from the transaction on.
BEFORE_APPEND, BEFORE_READ_BACK, BEFORE_COMMIT, BEFORE_ACK = range(4)


class Killed(Exception):
    """This process is no more."""


class Paper:
    """A log that everybody in this process reads alike."""

    def __init__(self) -> None:
        self.messages: list[Envelope] = []
        #: What lies before this place was dropped.
        self.begins = 0
        self.written = threading.Condition()


class Reader:
    """One host's way to it."""

    def __init__(self, paper: Paper, after: int) -> None:
        self.paper, self._next, self.open = paper, after + 1, True
        self.dies_at: int | None = None
        #: Happens before the next append.
        self.meanwhile: Callable[[], object] | None = None

    def read(self, timeout_s: float) -> tuple[int, Envelope] | None:
        with self.paper.written:
            self._next = max(self._next, self.paper.begins)
            self.paper.written.wait_for(
                lambda: not self.open or self._next < len(self.paper.messages), timeout_s
            )
            if not self.open:
                raise Closed
            if self._next >= len(self.paper.messages):
                return None
            self._next += 1
            return self._next - 1, self.paper.messages[self._next - 1]

    def append(self, messages: Iterable[Envelope]) -> None:
        if self.dies_at == BEFORE_APPEND:
            raise Killed
        happens, self.meanwhile = self.meanwhile, None
        if happens is not None:
            happens()
        with self.paper.written:
            self.paper.messages += messages
            self.paper.written.notify_all()
        if self.dies_at == BEFORE_READ_BACK:
            raise Killed


class Mortal(Replica):
    """One that dies between what the log has and what its own disk has."""

    dies_at: int | None = None

    def record(self, db: RecordingConnection) -> None:
        super().record(db)
        if self.dies_at == BEFORE_COMMIT:
            raise Killed


class Host:
    """An aggregator's process and its run folder."""

    def __init__(self, paper: Paper, folder: Path) -> None:
        self.folder = folder
        self.reader: Reader

        def open_log(after: int) -> Reader:
            self.reader = Reader(paper, after)
            return self.reader

        self.replica = Mortal(folder, open_log)
        self.ledger: Ledger | None = None

    def lead(self, experiment: Experiment | None = None) -> Ledger:
        self.replica.lead()
        self.ledger = Ledger(self.folder, replica=self.replica)
        self.ledger.open_run(experiment or Experiment(), "run", 1000)
        self.ledger.lead()
        if self.ledger.latest_version() < 0:
            self.ledger.make_version(made(0), {}, 0.0, keep=3)
        return self.ledger

    def count(self, queue: list[int], dies_at: int | None = None) -> None:
        """Take three updates from the queue into a version, and then out of the queue."""
        assert self.ledger is not None
        self.reader.dies_at = self.replica.dies_at = dies_at
        taken, version = queue[:3], self.ledger.latest_version()
        new = [turn for turn in taken if not self.ledger.seen(update_record(turn).update_id)]
        if new:
            records = [update_record(turn, version) for turn in new]
            self.ledger.make_version(made(version + 1, *records), {}, 0.0, keep=3)
        if dies_at == BEFORE_ACK:
            raise Killed
        del queue[: len(taken)]

    def die(self) -> None:
        """Whatever it was at."""
        if self.ledger is not None:
            self.ledger.close()
        self.reader.open = False
        self.replica.close()

    def lose(self) -> None:
        """The machine is gone, with its disk."""
        self.die()
        shutil.rmtree(self.folder)


@pytest.fixture
def paper() -> Paper:
    return Paper()


@pytest.fixture
def disk() -> Iterator[Path]:
    """In memory where there is such a place: nothing here is about syncing to it."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as folder:
        yield Path(folder)


@pytest.fixture
def host(paper: Paper, disk: Path) -> Iterator[Callable[[str], Host]]:
    """Starts an aggregator on the host of this name."""
    with ExitStack() as stack:

        def start(name: str) -> Host:
            one = Host(paper, disk / name / "run")
            stack.callback(one.die)
            return one

        yield start


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_what_was_acked_is_counted_once_whoever_dies_whenever(
    host: Callable[[str], Host], paper: Paper, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given updates in a queue, two hosts, short messages, and copies every few entries
    monkeypatch.setattr(log_entry, "PART_BYTES", 500)
    monkeypatch.setattr(replica, "COPY_ENTRIES", 7)
    chance = random.Random(seed)
    queue = list(range(1, 31))
    leader, other = host("a"), host("b")
    leader.lead()
    # When leaders die at any step, some with their disk, some without knowing that they were
    # replaced, until all are taken
    while queue:
        dies_at = chance.choice([None, None, *range(4)])
        try:
            leader.count(queue, dies_at)
            if dies_at is None and chance.random() < 0.8:
                continue
        except Killed:
            pass
        fate = chance.choice(["lost", "back", "unaware"])
        if fate == "unaware" and dies_at is None:
            other.lead()
            before = list(queue)
            with pytest.raises(StaleLeader):
                leader.count(queue)
            assert queue == before
            leader.die()
        else:
            leader.lose() if fate == "lost" else leader.die()
            other.lead()
        back = host(leader.folder.parent.name)
        leader, other = other, back
    # Then each is counted once, and the other host has the same ledger and weights
    assert leader.ledger is not None
    counted = leader.ledger.query("SELECT update_id FROM updates WHERE disposition = 'counted'")
    assert sorted(counted) == sorted((update_record(turn).update_id,) for turn in range(1, 31))
    assert verify(leader.ledger) == []
    last = leader.ledger.latest_version()
    leader.die()
    same = other.lead()
    assert same.latest_version() == last
    assert verify(same) == []


def test_what_is_appended_behind_another_leader_does_not_count(
    host: Callable[[str], Host],
) -> None:
    # Given a leader that is replaced after it has looked, and before it appends
    leader, other = host("a"), host("b")
    leader.lead()
    leader.reader.meanwhile = other.lead
    queue = [1, 2, 3]
    # Then it commits and acks nothing
    with pytest.raises(StaleLeader):
        leader.count(queue)
    assert (queue, newest(leader.folder)) == ([1, 2, 3], 0)
    # And the other goes on
    other.count(queue)
    assert other.ledger is not None
    assert verify(other.ledger) == []


def test_a_host_that_was_away_for_too_long_gets_a_copy(
    host: Callable[[str], Host], paper: Paper, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a host that was away while the broker dropped what it has not read
    leader, other = host("a"), host("b")
    leader.lead()
    queue = list(range(1, 31))
    leader.count(queue)
    other.die()
    leader.count(queue)
    paper.begins = len(paper.messages)
    leader.count(queue)
    monkeypatch.setattr(replica, "COPY_ENTRIES", 1)
    leader.replica.tend()
    leader.count(queue)
    # When it is back, and leads
    back = host("b")
    leader.die()
    ledger = back.lead()
    # Then it has the run
    assert ledger.latest_version() == 4
    assert verify(ledger) == []


def test_a_run_that_goes_on_is_not_ended_by_another(
    host: Callable[[str], Host], paper: Paper, disk: Path
) -> None:
    # Given a log of a run that has lost its only host
    leader = host("a")
    ledger = leader.lead()
    leader.lose()
    # Then no other begins in its place
    second = Host(paper, disk / "b" / "second")
    with pytest.raises(UserError, match="contains the run run, which has not ended"):
        second.lead()
    second.die()
    # But does when it is over
    back = host("c")
    ledger = back.lead()
    ledger.finish("finished", "", [], {}, 0.0)
    back.die()
    second = Host(paper, disk / "b" / "second")
    assert second.lead().latest_version() == 0
    second.die()


def test_a_run_that_went_on_without_the_log_is_not_overwritten(
    host: Callable[[str], Host], disk: Path
) -> None:
    # Given a host that led without --replicate for a while
    first = host("a")
    first.lead()
    first.die()
    alone = Ledger(first.folder)
    alone.open_run(Experiment(), "run", 1000)
    alone.lead()
    alone.make_version(made(1, update_record(1)), {}, 0.0, keep=3)
    alone.close()
    # When it is to be replicated again
    again = host("a")
    # Then nobody guesses which of the two counts
    with pytest.raises(UserError, match="continued without --replicate"):
        again.lead()
    assert newest(first.folder) == 1


def test_a_run_of_one_host_is_replicated_from_then_on(
    host: Callable[[str], Host], disk: Path
) -> None:
    # Given a run that was led without --replicate
    alone = Ledger(disk / "a" / "run")
    alone.open_run(Experiment(), "run", 1000)
    alone.lead()
    for version in range(3):
        records = [update_record(3 * version + i, version - 1) for i in range(3)] if version else []
        alone.make_version(made(version, *records), {}, 0.0, keep=3)
    alone.close()
    # When it goes on with it, and its host is lost
    first = host("a")
    first.lead()
    other = host("b")
    first.lose()
    # Then another has the whole run
    ledger = other.lead()
    assert ledger.latest_version() == 2
    assert verify(ledger) == []


def test_a_folder_has_one_host(host: Callable[[str], Host]) -> None:
    host("a")
    with pytest.raises(UserError, match="another aggregator already stores its copy"):
        host("a")


def test_statements_touch_the_ledger_only(disk: Path) -> None:
    mirror = FolderMirror(disk)
    at = LogPosition(1, "a", 0)
    for sql in (f"ATTACH '{disk / 'other'}' AS other", "PRAGMA journal_mode = DELETE"):
        with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
            mirror.apply(LogEntry("b", "a", 2, statements=[(sql, [()])]), at)
    mirror.close()


def newest(folder: Path) -> int:
    with closing(sqlite3.connect(folder / "ledger.sqlite")) as db:
        return int(db.execute("SELECT MAX(version) FROM versions").fetchone()[0])


def test_a_copy_is_pruned_like_the_leaders_ledger(
    host: Callable[[str], Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pruning, "KEPT", 5)
    sites = {"task": {"clients": 0}, "participation": {"residents": ["north"]}}
    endless = Experiment(experiment={"versions": "endless"}, **sites)
    leader, other = host("a"), host("b")
    ledger = leader.lead(endless)
    queue = list(range(1, 91))
    while queue:
        leader.count(queue)
    kept = ledger.hashes(), ledger.count("updates"), ledger.pruned
    assert len(ledger.hashes()) < 15
    leader.die()
    copy = other.lead(endless)
    assert (copy.hashes(), copy.count("updates"), copy.pruned) == kept
    assert verify(copy) == []
