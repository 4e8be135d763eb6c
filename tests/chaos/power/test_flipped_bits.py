"""A bit flips in what a run has on its disk: it is said when the run goes on, or by verify."""

import random
import shutil
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from fluffle.aggregator.ledger.checksum import SEAL
from fluffle.aggregator.ledger.corruption_checks import diagnose_damage
from fluffle.aggregator.ledger.reader import LEDGER, DamagedLedger, LedgerReader
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.verify import verify
from fluffle.aggregator.verify.replay import replay
from fluffle.schemas import UserError
from tests.aggregator.scripted import Federation

pytestmark = pytest.mark.slow

WAL = f"{LEDGER}-wal"
#: Bits that are flipped in each file, one after the other.
FLIPS = 60


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What an aggregator leaves that is killed after two versions, with an open buffer."""
    folder = tmp_path_factory.mktemp("killed")
    rules = {"quorum": 3, "deadline_s": 1000.0, "hold_s": 1.0}
    federation = Federation(folder / "live", aggregation=rules)
    for _ in range(2):
        federation.answer(4)
    federation.wait(2.0)  # the open buffer is recorded
    shutil.copytree(folder / "live", folder / "killed")
    federation.die()
    (folder / "killed" / f"{LEDGER}-shm").unlink()
    return folder / "killed"


@pytest.fixture(scope="module")
def closed(killed: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same in one file, without a log."""
    folder = tmp_path_factory.mktemp("closed") / "run"
    shutil.copytree(killed, folder)
    Ledger(folder).close()
    assert not (folder / WAL).exists()
    return folder


def flipped(folder: Path, file: Path, bit: int, place: Path) -> Path:
    """A copy of the folder with one bit of a file the other way."""
    copy = place / "flipped"
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(folder, copy)
    content = bytearray((copy / file).read_bytes())
    content[bit // 8] ^= 1 << bit % 8
    (copy / file).write_bytes(content)
    return copy


def bits(folder: Path, file: Path) -> list[int]:
    size = (folder / file).stat().st_size * 8
    return random.Random(str(file)).sample(range(size), min(FLIPS, size))


def gone_on(folder: Path) -> list[str]:
    """What the ledger holds when a run has gone on from it."""
    with diagnose_damage(folder), closing(Ledger(folder)) as ledger:
        ledger.load()
    with closing(sqlite3.connect(folder / LEDGER)) as db:
        return list(db.iterdump())


def verified(folder: Path) -> list[str]:
    """What verify has to say."""
    try:
        with diagnose_damage(folder), closing(LedgerReader(folder)) as ledger:
            if found := verify(ledger):
                return found
            replayed = replay(ledger)
            return [replayed.problem] if replayed.problem else []
    except UserError as error:
        return [str(error)]


def test_no_flip_in_the_log_is_silent(killed: Path, tmp_path: Path, said: list[str]) -> None:
    # Given all that an undamaged run goes on from
    shutil.copytree(killed, tmp_path / "whole")
    whole = gone_on(tmp_path / "whole")
    became: Counter[str] = Counter()
    for bit in bits(killed, Path(WAL)):
        folder = flipped(killed, Path(WAL), bit, tmp_path)
        about_log = [line for line in verified(folder) if "write-ahead log" in line]
        if about_log:
            # Then it is refused, where verify says why
            with pytest.raises(DamagedLedger, match="write-ahead log"):
                gone_on(folder)
            became["refused"] += 1
            continue
        said.clear()
        same = gone_on(folder) == whole
        # Or the last transaction does not count, as when power is lost, and that is said
        torn = any(line.startswith("the last record in") for line in said)
        assert same or torn, bit
        became["torn" if torn else "the same"] += 1
    assert became["refused"] > FLIPS / 2


def test_a_flip_in_the_last_transaction_is_said(
    killed: Path, tmp_path: Path, said: list[str]
) -> None:
    size = (killed / WAL).stat().st_size
    folder = flipped(killed, Path(WAL), (size - 2000) * 8, tmp_path)
    gone_on(folder)
    assert [line for line in said if "probably because this machine lost power" in line]


@pytest.mark.parametrize("kind", ["weights", "updates"])
def test_every_flip_in_a_file_beside_the_ledger_is_found(
    closed: Path, tmp_path: Path, kind: str
) -> None:
    files = [path.relative_to(closed) for path in sorted((closed / kind).iterdir())]
    assert files
    assert verified(closed) == []
    for file in files:
        for bit in bits(closed, file):
            folder = flipped(closed, file, bit, tmp_path)
            assert verified(folder), (file, bit)


def test_every_flip_in_a_ledger_that_was_closed_is_found(closed: Path, tmp_path: Path) -> None:
    # Given a database, which has no checksums of its own
    for bit in bits(closed, Path(LEDGER)):
        folder = flipped(closed, Path(LEDGER), bit, tmp_path)
        # Then verify says it, whatever it means there, and nobody goes on from it
        assert verified(folder), bit
        with pytest.raises(DamagedLedger, match=SEAL):
            Ledger(folder)
