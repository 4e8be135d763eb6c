"""The clients' names in a run's ``clients.json``."""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from pathlib import Path

from fluffle.aggregator.ledger.client_rows import CLIENTS, stored_rows
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.base.durable_files import replace_file
from fluffle.base.errors import printable

_log = logging.getLogger(__name__)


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
    """Returns the number of the client with this name. Numbers and other texts stay."""
    stored = stored_rows(ledger.folder)
    named = next((number for number, row in stored.items() if row.get("name") == client), client)
    if client not in stored:
        return named
    if named != client:
        _log.warning(
            f"{client} is read as a client's number. The client named {client} is number {named}."
        )
    return client
