"""Sums over a ledger, for summaries, metrics and reports.

The queries use ``TOTAL``, not ``SUM``, because ``TOTAL`` cannot overflow. Sums with ``TOTAL`` are
exact below 2^53.
"""

import json
from collections import Counter
from dataclasses import astuple, dataclass
from operator import add

from fluffle.aggregator.ledger.reader import PRUNED, LedgerReader


@dataclass(frozen=True, slots=True)
class UpdateSums:
    """Totals over several aggregated updates. The update that made version 0 is not included."""

    updates: int = 0
    examples: int = 0
    train_s: float = 0.0
    slot_s: float = 0.0
    bytes_up: int = 0
    bytes_down: int = 0

    def __add__(self, other: UpdateSums) -> UpdateSums:
        return UpdateSums(*map(add, astuple(self), astuple(other), strict=True))


@dataclass(frozen=True, slots=True)
class Traffic:
    """The number and the size of the clients' messages, and the size of the models that these
    clients received.
    """

    messages: int = 0
    bytes_up: int = 0
    bytes_down: int = 0

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(*map(add, astuple(self), astuple(other), strict=True))


def traffic(ledger: LedgerReader) -> dict[str, Traffic]:
    """Returns the traffic of all clients for each outcome of a message. The update that made
    version 0 is not included.

    Recorded updates are ``counted``, ``buffered`` or ``unused``. For all other messages, the
    outcome is the reason why the message was rejected, or ``duplicate``. For simulated devices, the
    outcome can also be the place where the message was lost (``lost_upload``, …). An update that
    arrived after the end is not recorded, but it is ``unused``, too.
    """
    recorded = ledger.query(
        "SELECT disposition, COUNT(*), TOTAL(bytes_up), TOTAL(bytes_down) FROM updates"
        " WHERE turn > 0 GROUP BY 1"
    )
    others = ledger.query(
        "SELECT disposition, TOTAL(messages), TOTAL(bytes_up), TOTAL(bytes_down) FROM traffic"
        " GROUP BY 1 ORDER BY 2 DESC"
    )
    found: dict[str, Traffic] = {}
    for stored, *numbers in recorded + others:
        outcome = "counted" if stored == PRUNED else stored
        found[outcome] = found.get(outcome, Traffic()) + Traffic(*map(int, numbers))
    return found


def sums_by_staleness(ledger: LedgerReader, after_row: int = 0) -> dict[int, UpdateSums]:
    """Returns, for each staleness, the sums over all updates with this staleness. after_row:
    include only updates that were recorded after this row of the table ``updates``.
    """
    return {
        staleness: UpdateSums(updates, int(examples), train_s, slot_s, *map(int, sizes))
        for staleness, updates, examples, train_s, slot_s, *sizes in ledger.query(
            "SELECT staleness, COUNT(*), TOTAL(examples), TOTAL(train_s), TOTAL(slot_s),"
            " TOTAL(bytes_up), TOTAL(bytes_down) FROM updates WHERE rowid > ? AND turn > 0"
            " GROUP BY staleness",
            after_row,
        )
    }


def uncounted_by_staleness(ledger: LedgerReader) -> Counter[int]:
    """Returns, for each staleness, the number of recorded updates that are in no version."""
    rows = ledger.query(
        "SELECT staleness, COUNT(*) FROM updates WHERE version IS NULL AND turn > 0 GROUP BY 1"
    )
    return Counter(dict(rows))


def counted_by_version(ledger: LedgerReader) -> list[tuple[int, float, int, int]]:
    """Returns a row for each version: its number, its time in seconds, its number of updates, and
    the bytes that were sent since the previous version. The bytes include rejected messages.
    """
    rows = ledger.query(
        "SELECT v.version, v.elapsed_s, COUNT(u.update_id), TOTAL(u.bytes_up + u.bytes_down)"
        " FROM versions v LEFT JOIN updates u ON u.version = v.version AND u.turn > 0"
        " AND u.disposition = 'counted' GROUP BY v.version ORDER BY v.version"
    )
    others = "SELECT version, TOTAL(bytes_up + bytes_down) FROM traffic GROUP BY 1"
    besides: dict[int, float] = dict(ledger.query(others))
    return [
        (version, made_s, updates, int(size + besides.get(version - 1, 0)))
        for version, made_s, updates, size in rows
    ]


def rejections_by_reason(ledger: LedgerReader) -> dict[str, int]:
    """Returns the number of rejected messages by reason, the most frequent first."""
    rows = ledger.query(
        "SELECT reason, TOTAL(times) FROM rejections WHERE reason != 'unused'"
        " GROUP BY 1 ORDER BY 2 DESC"
    )
    return {reason: int(times) for reason, times in rows}


def failures(ledger: LedgerReader) -> int:
    """Returns the number of failed trainings."""
    return int(ledger.query("SELECT TOTAL(times) FROM failures")[0][0])


def failures_by_reason(ledger: LedgerReader, length: int) -> dict[str, int]:
    """Returns the number of failed trainings for each reason, the most frequent first. Reasons with
    the same beginning count as one. length: how many characters of a reason are compared.
    """
    rows = ledger.query(
        "SELECT substr(reason, 1, ?) || CASE WHEN length(reason) > ? THEN '…' ELSE '' END,"
        " TOTAL(times) FROM failures GROUP BY 1 ORDER BY 2 DESC",
        length,
        length,
    )
    return {reason: int(times) for reason, times in rows}


def newest_version_s(ledger: LedgerReader) -> float:
    """Returns the run's time at which the newest version was made; 0 without a version."""
    return float(ledger.query("SELECT COALESCE(MAX(elapsed_s), 0) FROM versions")[0][0])


def newest_evaluation(ledger: LedgerReader) -> tuple[int | None, dict[str, float]]:
    """Returns the newest evaluated version and its metrics. If no version was evaluated, returns
    None and an empty dict.
    """
    rows = ledger.query(
        "SELECT version, metrics FROM evaluations WHERE version = (SELECT MAX(version) FROM"
        " evaluations) ORDER BY elapsed_s DESC LIMIT 1"
    )
    return (rows[0][0], json.loads(rows[0][1])) if rows else (None, {})
