"""A run's ``clients.json``, which has the clients' names and results."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fluffle.base.durable_files import replace_file
from fluffle.base.errors import printable
from fluffle.base.short_names import shortened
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
    except OSError, ValueError, TypeError, AttributeError:
        raise UserError(f"{path} is damaged. Remove the file.") from None


def save_names(folder: Path, names: Sequence[str]) -> None:
    """Store the clients' names. Results by client stay as long as the names do."""
    if names and [row.get("name") for row in stored_rows(folder).values()] != [*names]:
        rows = {number: {"name": name} for number, name in enumerate(names)}
        replace_file(folder / CLIENTS, json.dumps(rows) + "\n", durable=False)


def stored_names(folder: Path) -> dict[str, str]:
    """Returns the clients' names by their numbers, as a display can show them."""
    rows = stored_rows(folder).items()
    return {number: shown_name(str(row["name"])) for number, row in rows if "name" in row}


def shown_name(name: str) -> str:
    """Returns a client's name as one short line."""
    return shortened(printable(name, 1000), 60)
