"""The clients' names in a run's ``clients.json``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from fluffle.aggregator.ledger.client_rows import CLIENTS, stored_rows
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.base.durable_files import replace_file
from fluffle.base.errors import UserError, printable


def save_names(folder: Path, names: Sequence[str]) -> None:
    """Store the clients' names for a run that has no results by client yet."""
    if names and not (folder / CLIENTS).exists():
        rows = {number: {"name": name} for number, name in enumerate(names)}
        replace_file(folder / CLIENTS, json.dumps(rows) + "\n", durable=False)


def stored_names(folder: Path) -> dict[str, str]:
    """Returns the clients' names by their numbers, as a terminal can show them."""
    rows = stored_rows(folder).items()
    return {number: printable(str(row["name"]), 60) for number, row in rows if "name" in row}


def number_of(ledger: LedgerReader, client: str) -> str:
    """Returns the number of the client with this name. Numbers and other texts stay.

    Raises: UserError if it is the name of one client, and the number of another.
    """
    stored = stored_rows(ledger.folder)
    numbers = {row["name"]: number for number, row in reversed(stored.items()) if "name" in row}
    kind, _, rest = client.partition(":")
    if client not in numbers and kind in ("name", "number"):
        if kind == "name" and rest not in numbers:
            raise UserError(f"No client has the name {printable(rest, 60)}. See run.clients.")
        return numbers[rest] if kind == "name" else rest
    if client in stored and numbers.get(client, client) != client:
        raise UserError(
            f"{client} is the name of one client, and the number of another. Write name:{client} "
            f"or number:{client}."
        )
    return numbers.get(client, client)
