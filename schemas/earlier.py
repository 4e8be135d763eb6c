"""Converts experiments in ledgers of earlier releases to the present form.

The preview of 0.1.0 stored every key of every strategy. If a default has changed since then, this
module writes the old default into the experiment. A run is therefore verified, replayed and
resumed by the rules with which the run began.
"""

from collections.abc import Mapping
from typing import Any

from fluffle.schemas.tables.aggregation import is_retired

#: The preview of 0.1.0 stored this key for every strategy. Later releases store this key only for
#: fedasync, whose rules have not changed.
_OF_FIRST = "mixing"
#: Since 0.3.0, a new ledger and a new sweep's plan have this entry. It is never changed.
BEGUN = {"defaults_of": "0.9.0"}


def is_legacy_record(record: Mapping[str, Any]) -> bool:
    """Returns whether a release before 0.3.0 began a run or a sweep. record: the facts in the run's
    ledger, or the sweep's plan.
    """
    return not BEGUN.keys() <= record.keys()


def began_before_0_9(record: Mapping[str, Any]) -> bool:
    """record: as for ``is_legacy_record``."""
    return bool(record.get("defaults_of", "0.3.0") == "0.3.0")  # the value of 0.3.0 to 0.8.0


def upgrade_tables(document: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the tables of a stored experiment. If a default has changed since the experiment was
    stored, the key gets the earlier default.
    """
    table = document.get("aggregation")
    if not isinstance(table, Mapping):
        return document
    strategy = table.get("strategy")
    mode = (document.get("participation") or {}).get("mode")
    if (strategy, mode) == ("balanced", "cohort"):  # FedAvg in all formulas
        table = {key: value for key, value in table.items() if not is_retired(key, value)}
        return {**document, "aggregation": table}
    if strategy in ("balanced", "paced"):
        return {**document, "aggregation": {"formula": 1, **table}}
    if _OF_FIRST not in table:
        return document
    rules: dict[str, Any] = {}
    if strategy == "fedavg" and mode == "concurrent":
        rules["averages"] = "weights"
    if strategy in ("median", "trimmed-mean"):
        rules["byzantine_updates"] = 0  # any number of updates was enough for a version
    return {**document, "aggregation": {**table, **rules}} if rules else document
