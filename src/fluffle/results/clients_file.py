"""Finds a client by its name in a run's ``clients.json``."""

from fluffle.aggregator.ledger.client_rows import stored_rows
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.base.errors import UserError, printable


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
