"""Reads what has become of the newest updates of sites, so that the leader can tell them."""

from collections.abc import Collection
from itertools import chain, zip_longest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas.messages import client_of
from fluffle.schemas.wire.verdict_headers import COUNTED, MAX_VERDICTS

#: A site sees a model after each training, so it waits for few verdicts at a time.
_OF_A_SITE = 4
#: Only this many of the newest rows are searched, because pooled clients may have all of them.
_SEARCHED = 2000


def newest_verdicts(ledger: LedgerReader, run_id: str, sites: Collection[str]) -> dict[str, str]:
    """Returns ``COUNTED`` or the reason for the rejection by the update's id, the newest first."""
    most = min(_OF_A_SITE * len(sites), MAX_VERDICTS)
    counted = ledger.query(
        "SELECT update_id FROM updates WHERE rowid > (SELECT MAX(rowid) FROM updates) - ?"
        " AND disposition = 'counted' AND client GLOB '*[^0-9]*' ORDER BY rowid DESC LIMIT ?",
        _SEARCHED,
        most,
    )
    rejections = ledger.query(
        "SELECT message_id, reason, sender FROM rejections"
        " WHERE rowid > (SELECT MAX(rowid) FROM rejections) - ?"
        " AND message_id GLOB '*:v*.*' ORDER BY rowid DESC LIMIT ?",
        _SEARCHED,
        most,
    )
    good = {name: COUNTED for (name,) in counted}
    # Anybody can write another site's id on a message.
    bad = {
        name: reason
        for name, reason, sender in rejections
        if (site := client_of(run_id, name)) in sites and sender in ("", site)
    }
    names = filter(None, chain.from_iterable(zip_longest(bad, good)))
    return {name: good.get(name) or bad[name] for name in names}
