"""Reads a run's ``clients.json``, which has the clients' names and results."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from fluffle.schemas import UserError
from fluffle.tabular.rows import Row

CLIENTS = "clients.json"
#: The beginning of the names of the global model's results.
TEST = "test_"
#: The same for a client's kept weights together with the last version's shared weights.
EXPORTED = "exported_"


def stored_rows(folder: Path) -> dict[str, Row]:
    """Returns the rows by the clients' numbers."""
    path = folder / CLIENTS
    try:
        rows: Any = json.loads(path.read_text(encoding="utf-8"))
        return {client: dict(row) for client, row in rows.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError):
        raise UserError(f"{path} is damaged. Remove the file.") from None
