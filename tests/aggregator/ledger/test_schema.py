"""The ledger's schema: an earlier one is migrated, a later one refused."""

import re
import sqlite3
from pathlib import Path

import pytest

from fluffle.aggregator.ledger.checksum import SEAL
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.aggregator.ledger.schema import MIGRATIONS, SCHEMA
from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.verify import replay, verify
from fluffle.schemas import UserError
from tests.aggregator.golden.stopped_run import ARCHIVE, TABLES
from tests.aggregator.scripted import Federation
from tests.archives import untar

#: What makes a ledger of today one from before schemas were counted.
BEFORE = (
    "DROP INDEX failures_by_client",
    "ALTER TABLE failures DROP COLUMN times",
    "ALTER TABLE updates DROP COLUMN norms",
    "DROP TABLE traffic",
    "DROP TABLE heard",
    "ALTER TABLE rejections DROP COLUMN sender",
    "PRAGMA user_version = 0",
)


def ask(folder: Path, *statements: str) -> int:
    """The answer to the last one, if it has one. The ledger is not sealed any more."""
    (folder / SEAL).unlink(missing_ok=True)
    db = sqlite3.connect(folder / LEDGER, isolation_level=None)
    row = None
    for statement in statements:
        row = db.execute(statement).fetchone()
    db.close()
    return int(row[0]) if row else -1


def test_a_ledger_from_before_is_read_without_being_changed(tmp_path: Path) -> None:
    # Given
    Federation(tmp_path).finish()
    today = LedgerReader(tmp_path)
    summary = summarise(today)
    today.close()
    ask(tmp_path, *BEFORE)
    # When
    ledger = LedgerReader(tmp_path)
    # Then
    assert summarise(ledger) == summary
    assert verify(ledger) == []
    assert replay(ledger).problem is None
    assert ask(tmp_path, "PRAGMA user_version") == 0


def test_a_run_that_an_earlier_release_went_on_with_is_not_called_damaged(tmp_path: Path) -> None:
    # Given a ledger that was closed, and led since by a release that knows of no seal
    Federation(tmp_path).finish()
    seal = (tmp_path / SEAL).read_bytes()
    ask(tmp_path, "UPDATE meta SET value = value + 1 WHERE key = 'epoch'")
    (tmp_path / SEAL).write_bytes(seal)
    # Then
    ledger = LedgerReader(tmp_path)
    assert verify(ledger) == []
    ledger.close()
    # But not where nobody has led
    ask(tmp_path, "UPDATE meta SET value = value - 1 WHERE key = 'epoch'")
    (tmp_path / SEAL).write_bytes(seal.replace(b"\n", b"\n0", 1))
    with pytest.raises(UserError, match="is damaged"):
        Ledger(tmp_path)


def test_every_migration_is_counted() -> None:
    assert len(MIGRATIONS) == SCHEMA


def test_a_run_from_before_goes_on(tmp_path: Path) -> None:
    # Given a run that was stopped with updates in its open buffer
    federation = Federation(tmp_path)
    federation.answer(5)
    federation.service.pause()
    federation.die()
    ask(tmp_path, *BEFORE)
    # When it is resumed
    federation.start()
    federation.finish()
    # Then its ledger has today's schema, and everything in it holds
    assert ask(tmp_path, "PRAGMA user_version") == SCHEMA
    ledger = LedgerReader(tmp_path)
    assert verify(ledger) == []
    assert (replay(ledger).problem, ledger.latest_version()) == (None, 6)


def test_a_run_of_the_last_release_goes_on_to_the_same_bytes(tmp_path: Path) -> None:
    # Given what the last release has left on the disk, an open buffer included
    untar(ARCHIVE, tmp_path)
    # When this one leads the run to its end
    folder = Federation(tmp_path / "run", **TABLES).finish()
    # Then the last version is the one that the last release makes
    ledger = LedgerReader(folder)
    assert (verify(ledger), replay(ledger).problem) == ([], None)
    newest = ledger.query("SELECT version, weights_sha256 FROM versions ORDER BY version DESC")[0]
    assert newest == (6, "a712a561c95ab8dc653729916cd63e664b7b845b13327b38156f97f0b89e1ed1")


def test_a_migration_that_is_cut_short_has_not_begun(tmp_path: Path) -> None:
    # Given a ledger from before in which the last step cannot be done
    Federation(tmp_path).finish()
    ask(tmp_path, *BEFORE[1:3], "PRAGMA user_version = 0", "ALTER TABLE updates ADD COLUMN norms")
    # When
    with pytest.raises(UserError):
        Ledger(tmp_path)
    # Then none has been done
    assert ask(tmp_path, "PRAGMA user_version") == 0
    assert ask(tmp_path, "SELECT COUNT(*) FROM pragma_table_info('failures')") == 5


@pytest.mark.parametrize("opens", [Ledger, LedgerReader])
def test_a_ledger_of_a_newer_version_is_refused_with_one_line(tmp_path: Path, opens: type) -> None:
    # Given
    Federation(tmp_path).finish()
    ask(tmp_path, f"PRAGMA user_version = {SCHEMA + 1}")
    # When, then
    with pytest.raises(UserError, match=r"written by a newer version of Fluffle \(ledger schema"):
        opens(tmp_path)


def test_only_the_ledgers_room_and_its_checks_have_queries() -> None:
    root = Path(__file__).parents[3]
    asks = re.compile(r"\.query\(|[\"'](SELECT|INSERT|UPDATE|DELETE) ")
    rooms = ("aggregator", "broker", "schemas", "src", "worker")
    found = {
        str(file.relative_to(root))
        for room in rooms
        for file in (root / room).rglob("*.py")
        if asks.search(file.read_text(encoding="utf-8"))
    }
    # The helper of secure aggregation has a ledger of its own.
    own = (
        "aggregator/ledger/",
        "aggregator/replication/",
        "aggregator/verify/",
        "src/fluffle/helper/ledger.py",
    )
    assert [file for file in sorted(found) if not file.startswith(own)] == []
    assert any(file.startswith(own[0]) for file in found)
