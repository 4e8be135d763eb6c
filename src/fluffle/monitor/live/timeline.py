"""What some clients did during the newest versions, for the timeline of the live page."""

from bisect import bisect_right
from collections import defaultdict
from typing import Any

from fluffle.aggregator.ledger import view
from fluffle.aggregator.ledger.reader import LedgerReader

#: The maximum numbers of versions and clients in a timeline, and of a client's updates or losses.
VERSIONS = 30
CLIENTS = 20
_OF_CLIENT = 40
#: The maximum number of records that are read from one table.
_RECORDS = 2000


def timeline_of(ledger: LedgerReader, now: view.RunFacts) -> dict[str, Any]:
    """Returns the newest ``versions``, each with its time in seconds into the run, and ``clients``.

    A client has an ``id``, ``updates`` of (base version, version, staleness, seconds until its
    answer or None), and ``lost`` turns of (newest version at that time, "dropout" or "failure").
    ``clients_more`` other clients were active too.
    """
    versions = view.newest_versions(ledger, VERSIONS + 1)
    if not versions:
        return {"versions": [], "clients": [], "clients_more": 0}
    first = versions[0].version
    updates = defaultdict(list)
    # Only in simulated cohorts does the ledger tell when a turn began and was answered.
    is_timed = now.virtual and now.experiment.participation.mode == "cohort"
    for client, base, version, staleness, slot_s in view.updates_after(ledger, first, _RECORDS):
        took_s = slot_s if is_timed and base >= first else None
        updates[client].append([base, version, staleness, took_s])
    lost = defaultdict(list)
    made_at = [one.made_at for one in versions]
    failures = [(client, at) for client, _, _, at in view.newest_failures(ledger, _RECORDS)]
    for how, turns in (("dropout", view.newest_dropouts(ledger, _RECORDS)), ("failure", failures)):
        for client, at in turns:
            if earlier := bisect_right(made_at, at):
                lost[client].append([versions[earlier - 1].version, how])
    # The first names are shown, so that rows do not jump while the run continues.
    names = sorted({*updates, *lost}, key=_numbers_by_value)
    return {
        "versions": [[one.version, one.elapsed_s] for one in versions],
        "clients": [
            {"id": name, "updates": updates[name][:_OF_CLIENT], "lost": lost[name][:_OF_CLIENT]}
            for name in names[:CLIENTS]
        ],
        "clients_more": len(names[CLIENTS:]),
    }


def _numbers_by_value(name: str) -> tuple[int, str]:
    return len(name) if name.isdigit() else 0, name
