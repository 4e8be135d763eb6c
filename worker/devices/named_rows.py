"""Finds the clients that the rows of a device table name."""

import logging
from collections.abc import Sequence

from fluffle.base.errors import UserError, printable
from fluffle.schemas.tables.device_tables import parse_rows, row_names
from fluffle.schemas.tables.devices import DevicesTable

_log = logging.getLogger(__name__)


def has_named_rows(table: DevicesTable | None) -> bool:
    """Returns whether the clients' names are needed."""
    return table is not None and "=" in f"{table.trace}{table.hardware}"


def clients_of_rows(text: str, names: Sequence[str]) -> list[int | None]:
    """Returns the number of each row's client; nothing if the rows have no names.

    names: those of the task's clients. Without any, a client's name is its number.
    """
    if not names:
        return [int(name) if name.isdecimal() else None for name in row_names(text)]
    numbers = {name: number for number, name in enumerate(names)}
    return [numbers.get(name) for name in row_names(text)]


def check_rows(table: DevicesTable, names: Sequence[str], count: int) -> None:
    """Say which of so many clients get no row of their own. Raises: UserError if none can train."""
    known = f"have names such as {printable(names[0], 60)!r}" if names else "count from 0"
    if table.hardware:
        found = {*clients_of_rows(table.hardware, names)}
        lacking = next((client for client in range(count) if client not in found), None)
        if not found:
            _log.info(
                "Each client draws a random row of devices.hardware. To give each its own row, "
                "name it once in a column client."
            )
        elif lacking is not None:
            name = printable(names[lacking], 60) if names else lacking
            _log.warning(
                f"devices.hardware has no row for client {name}, so such clients draw a random "
                f"row. The task's clients {known}."
            )
    if table.trace and row_names(table.trace):
        pairs = zip(row_names(table.trace), clients_of_rows(table.trace, names), strict=True)
        if unknown := [name for name, client in pairs if client is None]:
            raise UserError(
                f"devices.trace: there is no client {printable(unknown[0], 60)!r}. The task's "
                f"clients {known}. Correct the name, or remove its rows."
            )
    elif table.trace and names and [*names] != [*map(str, range(len(names)))]:
        numbers = {str(int(row[0])) for row in parse_rows(table.trace)}
        if numbers <= {*names}:
            _log.warning(
                "devices.trace: the numbers in the column client count the clients from 0. If they "
                "are the clients' names in your data, call the column name."
            )
