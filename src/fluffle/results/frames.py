"""Tables of a run as rows, or as pandas DataFrames if pandas is installed."""

from __future__ import annotations

import json
import warnings
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from fluffle.aggregator.ledger.facts.history import TRAIN
from fluffle.aggregator.ledger.view import opened, updates
from fluffle.base.errors import needs
from fluffle.base.invocation import to_install
from fluffle.base.logs import are_installed
from fluffle.base.rows import Row, columns

if TYPE_CHECKING:
    import pandas as pd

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


def frame(rows: Sequence[Row], index: str | None = None) -> pd.DataFrame:
    """Returns these rows as a pandas DataFrame. Raises: UserError if pandas is not installed."""
    with needs("pandas", "Tables need pandas"):
        import pandas as pd
    made = pd.DataFrame(list(rows), columns=columns(rows))
    return made if index is None or index not in made else made.set_index(index)
