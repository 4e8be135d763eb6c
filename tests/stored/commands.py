"""Commands in this process, so that many cost one start."""

import contextlib
import io
import json
import sqlite3
from pathlib import Path
from typing import Any

from fluffle.commands.app import app
from fluffle.schemas import UserError
from tests.archives import untar

HERE = Path(__file__).parent


def unpack(archive: str, to: Path) -> None:
    untar(HERE / archive, to)


def fluffle(*arguments: object) -> tuple[int, str, str]:
    """Exit code, what was printed, and what was said on stderr."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            code = app([str(one) for one in arguments], standalone_mode=False) or 0
        except UserError as error:
            code = error.exit_code
            err.write(str(error))
    return code, out.getvalue(), err.getvalue()


def asked(*arguments: object) -> Any:
    """The object that a command prints. Its exit code has to be 0."""
    code, out, err = fluffle(*arguments, "--json")
    assert code == 0, err or out
    return json.loads(out)


def ask(run: Path, sql: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(run / "ledger.sqlite")) as db:
        return db.execute(sql).fetchall()


def versions(run: Path) -> list[str]:
    return [one for (one,) in ask(run, "SELECT weights_sha256 FROM versions ORDER BY version")]
