"""A run's history with a row for each version, for CSV, JSON lines, TensorBoard and MLflow."""

import json
from typing import Any

from fluffle.aggregator.ledger.facts.personal_models import with_own_models
from fluffle.aggregator.ledger.reader import LedgerReader

Row = dict[str, Any]
#: The beginning of the names of the clients' training metrics.
TRAIN = "train_"


def history(ledger: LedgerReader, after: int = -1) -> list[Row]:
    """Returns the rows of all versions after the version ``after``, in order. An endless run
    has only its newest ones.

    A row has the version's number and time (``time_s`` and ``made_at``), and the reason for closing
    its buffer (``closed_by``). ``time_s`` is the run's time, virtual or real, and ``made_at`` is
    the Unix time. The row also has the number of updates in this version (``updates``) and in all
    versions so far (``updates_total``). Three more numbers describe this version's updates: their
    examples, their bytes and their mean staleness. The means of the clients' training metrics,
    weighted by examples, have names that begin with ``train_``. If the version was evaluated, the
    row also has ``evaluated_examples`` and the metrics.
    """
    pruned = ledger.pruned
    after = max(after, pruned.until - 1)
    updates = _updates(ledger, after)
    evaluations = [entry for entry in ledger.evaluations() if entry[0] > after]
    examples = {version: count for version, _, count, _ in evaluations}
    stored = {version: json.loads(text) for version, text, *_ in evaluations}
    metrics = with_own_models(ledger, stored)
    total = pruned.counted + ledger.count(
        "updates WHERE disposition = 'counted' AND turn > 0 AND version <= ?", after
    )
    rows = []
    for version, time_s, made_at, closed_by in ledger.query(
        "SELECT version, elapsed_s, made_at, closed_by FROM versions WHERE version > ?"
        " ORDER BY version",
        after,
    ):
        row: Row = {"version": version, "time_s": time_s, "made_at": made_at}
        counted = updates.get(version, [])
        total += len(counted)
        row |= {"closed_by": closed_by, "updates": len(counted), "updates_total": total}
        row |= _sums(counted)
        if version in metrics:
            row["evaluated_examples"] = examples[version]
            row |= _metric_columns(row, metrics[version])
        rows.append(row)
    return rows


def training_metrics(ledger: LedgerReader) -> dict[int, Row]:
    """Returns the columns of ``history`` that begin with ``train_``, by version."""
    return {version: _means(updates) for version, updates in _updates(ledger, -1).items()}


def _updates(ledger: LedgerReader, after: int) -> dict[int, list[Any]]:
    by_version: dict[int, list[Any]] = {}
    for version, *update in ledger.query(
        "SELECT version, examples, staleness, bytes_up, bytes_down, metrics FROM updates"
        " WHERE disposition = 'counted' AND turn > 0 AND version > ? ORDER BY version, position",
        after,
    ):
        by_version.setdefault(version, []).append(update)
    return by_version


def _sums(updates: list[Any]) -> Row:
    examples, staleness, up, down, _ = zip(*updates, strict=True) if updates else ((),) * 5
    row: Row = {
        "examples": sum(examples),
        "staleness_mean": sum(staleness) / len(staleness) if updates else None,
        "bytes_up": sum(up),
        "bytes_down": sum(down),
    }
    return row | _means(updates)


def _means(updates: list[Any]) -> Row:
    sums: dict[str, tuple[float, int]] = {}
    for count, *_, text in updates:
        for name, value in json.loads(text).items():
            before, weight = sums.get(name, (0.0, 0))
            sums[name] = (before + value * count, weight + count)
    return {TRAIN + name: s / weight for name, (s, weight) in sums.items() if weight}


def _metric_columns(row: Row, metrics: Row) -> Row:
    """Returns the metrics. A name that is already a column gets the prefix ``metric_``."""
    return {f"metric_{name}" if name in row else name: v for name, v in metrics.items()}
