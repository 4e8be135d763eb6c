"""Reads which clients have no update in any version, and why."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, islice

from fluffle.aggregator.coordinator.rejection_groups import OF_THEIR_TIME, UNUSED
from fluffle.aggregator.ledger.facts.failed_clients import FailedClient
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas.messages import client_of
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.rejection_reasons import REASONS

#: The reason of clients that ``failed_clients`` explains. All of them are named.
FAILED = "failed"
#: How the reason begins if clients may have had no turn.
NOT_CHOSEN = "not chosen"
#: The reasons of clients whose first turn came too late.
AT_THE_END = ("still training when the run ended", "the update arrived after the last version")
#: The number of clients that are named for each other reason.
_NAMED = 10


@dataclass
class AbsentClients:
    """Clients that have not contributed, all for the same reason."""

    reason: str
    count: int = 0
    #: The first of these clients.
    clients: list[str] = field(default_factory=list)


def absent_clients(ledger: LedgerReader, failed: Sequence[FailedClient]) -> list[AbsentClients]:
    """Returns the clients without a counted update, by reason."""
    experiment = ledger.experiment
    if experiment.samples_secretly:
        return []  # who took part is the secret
    counted = "SELECT DISTINCT client FROM updates WHERE disposition = 'counted' AND version > 0"
    present = {client for (client,) in ledger.query(counted)}
    pooled = experiment.task.clients

    def exists(client: str) -> bool:
        return client in experiment.residents if is_site(client) else int(client) < pooled

    reasons = dict.fromkeys(experiment.residents, "no update arrived") | _reasons(ledger)
    reasons |= {one.client: FAILED for one in failed}
    groups: dict[str, AbsentClients] = {}
    for client in sorted(filter(exists, reasons.keys() - present), key=lambda c: (len(c), c)):
        group = groups.setdefault(reasons[client], AbsentClients(reasons[client]))
        group.count += 1
        if len(group.clients) < _NAMED or group.reason == FAILED:
            group.clients.append(client)
    # A run may have millions of clients, so the others are counted and not listed.
    known = {c for c in chain(present, reasons) if not is_site(c) and exists(c)}
    if len(known) < pooled and ledger.latest_version() >= 0:  # no turn comes before version 0
        others = (client for client in map(str, range(pooled)) if client not in known)
        reason = f"{NOT_CHOSEN}, or not available"
        if "unfinished" not in ledger.meta:
            reason = f"{NOT_CHOSEN}, not available, or still training"
        groups[reason] = AbsentClients(reason, pooled - len(known), [*islice(others, _NAMED)])
    return [*groups.values()]


def _reasons(ledger: LedgerReader) -> dict[str, str]:
    """Returns what the ledger knows about turns that did not count. A later line says more."""
    still_training, after_the_end = AT_THE_END
    reasons = dict.fromkeys(ledger.meta.get("unfinished", "").split(), still_training)
    for (client,) in ledger.query("SELECT DISTINCT client FROM dropouts"):
        reasons[client] = "dropped out: no update arrived in time"
    unused = "SELECT DISTINCT client FROM updates WHERE disposition != 'counted'"
    for (client,) in ledger.query(unused):
        reasons[client] = after_the_end
    run_id = ledger.meta["run_id"]
    for update_id, reason in ledger.query("SELECT message_id, reason FROM rejections ORDER BY at"):
        if reason in OF_THEIR_TIME and (client := client_of(run_id, update_id)):
            rejected = f"rejected as {reason}: {REASONS[reason]}"
            reasons[client] = after_the_end if reason == UNUSED else rejected
    return reasons
