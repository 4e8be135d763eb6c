"""Reads which clients gave no usable update: their trainings failed, or their updates were rejected
for their contents.
"""

from dataclasses import dataclass

from fluffle.aggregator.coordinator.rejection_groups import OF_THE_TRAINING
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas.codec import one_line
from fluffle.schemas.messages import INITIALISE, assignment_id, client_of
from fluffle.schemas.wire.rejection_reasons import REASONS


@dataclass
class FailedClient:
    """A client with trainings that gave no usable update."""

    client: str
    #: The number of such trainings, and the reason for the last one.
    times: int = 0
    reason: str = ""


def failed_clients(ledger: LedgerReader, only_unsolved: bool = False) -> list[FailedClient]:
    """Returns these clients. Those that have failed most often come first.

    only_unsolved: leave out the failures of a site after which it has trained a newer version.
    """
    run_id = ledger.meta["run_id"]
    # Making version 0 is the work of a worker, although its turn names a client.
    of_version_0 = assignment_id(run_id, INITIALISE, "0")
    events = ledger.query(
        "SELECT MAX(at), client, TOTAL(times), reason FROM failures WHERE assignment_id != ?"
        " GROUP BY client",
        of_version_0,
    )
    places = ", ".join("?" * len(OF_THE_TRAINING))
    for at, update_id, times, reason in ledger.query(
        "SELECT at, message_id, times, reason FROM rejections"
        f" WHERE reason IN ({places}) AND message_id != ?",
        *OF_THE_TRAINING,
        of_version_0,
    ):
        if (client := client_of(run_id, update_id)) is not None:
            events.append((at, client, times, f"rejected as {reason}: {REASONS[reason]}"))
    by_name: dict[str, FailedClient] = {}
    trained_at = _trained_at(ledger) if only_unsolved else {}
    for at, client, times, reason in sorted(events):
        if at < trained_at.get(client, at):
            continue
        entry = by_name.setdefault(client, FailedClient(one_line(client)))
        entry.times += int(times)
        entry.reason = one_line(reason)
    return sorted(by_name.values(), key=lambda e: (-e.times, len(e.client), e.client))


def _trained_at(ledger: LedgerReader) -> dict[str, float]:
    """Returns for each site the time of the newest version from which it has a usable update."""
    return dict(
        ledger.query(
            "SELECT client, MAX(made_at) FROM updates u JOIN versions v"
            " ON v.version = u.base_version WHERE client GLOB '*[^0-9]*' GROUP BY 1"
        )
    )
