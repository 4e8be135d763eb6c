"""The rows of ``Run.updates``, and the warning that a library for a run's results is missing."""

from __future__ import annotations

import json
import warnings
from importlib.util import find_spec
from pathlib import Path

from fluffle.aggregator.ledger.facts.history import TRAIN
from fluffle.aggregator.ledger.view import opened, updates
from fluffle.base.command_lines import to_install
from fluffle.base.logs import are_installed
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
    with opened(folder) as ledger:
        found = updates(ledger, [*_OF_UPDATE, "metrics"])
        optional = ledger.optional_facts()
    rows = []
    for *values, metrics in found:
        row: Row = dict(zip(_OF_UPDATE, values, strict=True))
        row |= optional.get(str(row["update_id"]), {})
        rows.append(row | {TRAIN + name: v for name, v in json.loads(metrics).items()})
    return rows


def warn_of_missing() -> None:
    """Before a run starts from Python, warn if a library for the run's results is missing.

    Commands give no such warning, because their own tables do not need these libraries.
    """
    if are_installed():
        return
    for library, extra, needs_it in (
        ("pandas", "pandas", "Run.history, Run.updates and Sweep.table()"),
        ("matplotlib", "report", "plot() and report()"),
    ):
        if find_spec(library) is None:
            warnings.warn(
                f"{needs_it} need {library}, which is not installed: {to_install(extra)}",
                stacklevel=3,
            )
