"""The rows of ``Run.updates``."""

import json
from pathlib import Path

from fluffle.aggregator.ledger.facts.history import TRAIN
from fluffle.aggregator.ledger.view import open_ledger, updates
from fluffle.tabular.rows import Row

_OF_UPDATE = (
    "update_id",
    "disposition",
    "version",
    "client",
    "turn",
    "base_version",
    "staleness",
    "examples",
    "worker",
    "train_s",
    "slot_s",
    "bytes_up",
    "bytes_down",
)


def update_rows(folder: Path) -> list[Row]:
    """Returns a row for each aggregated update, ordered by version and arrival.

    ``version`` is the version in which the update was counted; None if it was not counted.
    ``train_…`` are the client's training metrics. An update's optional facts have their own names.
    """
    with open_ledger(folder) as ledger:
        found = updates(ledger, [*_OF_UPDATE, "metrics"])
        optional = ledger.optional_facts()
    rows = []
    for *values, metrics in found:
        row: Row = dict(zip(_OF_UPDATE, values, strict=True))
        row |= optional.get(str(row["update_id"]), {})
        rows.append(row | {TRAIN + name: v for name, v in json.loads(metrics).items()})
    return rows
