"""A stopped run with updates in its open buffer, as the release of the day writes it: golden bytes.

``python -m tests.aggregator.golden.stopped_run`` writes ``stopped-run.tar.gz`` beside this file. Do
so at a release, with its code, and never to make a test pass: runs of the field do not change.
"""

import sqlite3
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from tests.aggregator.scripted import Federation

ARCHIVE = Path(__file__).with_name("stopped-run.tar.gz")
#: What the run was started with.
TABLES: dict[str, Any] = {"aggregation": {"strategy": "fedbuff", "quorum": 3}}


def main() -> None:
    """Make it anew."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / "run"
        federation = Federation(folder, **TABLES)
        federation.answer(1)  # version 0
        federation.answer(5)
        federation.service.pause()
        federation.die()
        db = sqlite3.connect(folder / "ledger.sqlite", isolation_level=None)
        for statement in ("PRAGMA wal_checkpoint(TRUNCATE)", "PRAGMA journal_mode = DELETE"):
            db.execute(statement)
        db.close()
        with tarfile.open(ARCHIVE, "w:gz") as archive:
            archive.add(folder, "run")
        federation.start()
        federation.finish()
        db = sqlite3.connect(folder / "ledger.sqlite")
        print(
            *db.execute(
                "SELECT version, weights_sha256 FROM versions ORDER BY version DESC LIMIT 1"
            )
        )


if __name__ == "__main__":
    main()
