"""Which version is a run's result, and what was measured on it.

The result is the model that users get unless they name a version: in Python, in the run folder, in
exports and at the sites. The figures of summaries, tables and reports are those of this version.

During a run, only the last version is measured on test examples. If another one is the result, the
process that saves the model measures it, and writes the file ``result.json``.
"""

import json
from contextlib import suppress

from fluffle.aggregator.coordinator.early_stopping import EarlyStopping
from fluffle.aggregator.ledger.facts import totals
from fluffle.aggregator.ledger.facts.personal_models import Metrics, has_untrained_model
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.evaluation_score import score_of
from fluffle.base.durable_files import replace_file
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.site_metrics import is_mean

RESULT = "result.json"


def result_version(ledger: LedgerReader) -> int:
    """Returns the version that is the run's result; -1 if the run has no version yet."""
    best = ledger.best()
    if best is not None and ledger.meta["status"] == "finished" and ends_with_best(ledger):
        return best[0]
    return ledger.latest_version()


def ends_with_best(ledger: LedgerReader) -> bool:
    """Returns whether the result will be the best version, if the run finishes now.

    It is with ``patience``, and if the best version has reached a target that the last one misses.
    But what the clients keep fits only the last version.
    """
    table = ledger.experiment.experiment
    if not table.stops_by_results or has_untrained_model(ledger):
        return False
    if table.patience is not None:
        return True

    def reaches_target(version: int) -> bool:
        metrics, _ = ledger.newest_evaluation(version)
        return EarlyStopping(table).reason(version, metrics) is not None

    best = ledger.best()
    if best is None:
        return False
    return reaches_target(best[0]) and not reaches_target(ledger.latest_version())


def result_evaluation(ledger: LedgerReader) -> tuple[int | None, Metrics]:
    """Returns the result's version and metrics. As long as the result is not measured, returns the
    newest evaluated version instead, or None.
    """
    version = result_version(ledger)
    metrics, worker = ledger.newest_evaluation(version)
    later = _measured_later(ledger, version)
    return (version, later | metrics) if worker or later else totals.newest_evaluation(ledger)


def earlier_result(ledger: LedgerReader) -> tuple[int, Metrics] | None:
    """Returns the result's version and metrics; None if the result is the newest version."""
    version = result_version(ledger)
    if version == ledger.latest_version():
        return None
    evaluated, metrics = result_evaluation(ledger)
    return version, metrics if evaluated == version else {}


def lacks_test(ledger: LedgerReader) -> bool:
    """Returns whether an evaluator has measured this finished run, but not its result on the test
    examples.
    """
    version, metrics = result_evaluation(ledger)
    if version is None or ledger.meta["status"] != "finished":
        return False
    if is_mean(ledger.newest_evaluation(version)[1]):
        return False
    if version != result_version(ledger):
        return True
    is_last = version == ledger.latest_version()  # then the evaluator has measured all that it can
    has_test = not all(name.startswith(VALIDATION) for name in metrics)
    return not (is_last or has_test or _measured_later(ledger, version))


def store_measured(ledger: LedgerReader, version: int, metrics: Metrics) -> None:
    """Store what was measured on the result after the run. Raises: OSError."""
    facts = {"version": version, "weights_sha256": ledger.hash_of(version), "metrics": metrics}
    replace_file(ledger.folder / RESULT, json.dumps(facts, indent=1) + "\n", durable=False)


def lost_best(ledger: LedgerReader) -> int | None:
    """Returns a version that was measured as better than the best one, but only after its weights
    had been deleted. Returns None if there is none.
    """
    best = ledger.best()
    if best is None:
        return None
    best_by = ledger.best_by
    metrics, worker = ledger.newest_evaluation(best[0])
    most, lost = score_of(metrics, best_by), None
    others = "SELECT COALESCE(MAX(version), -1) FROM evaluations WHERE worker != ?"
    incomparable = ledger.query(others, worker)[0][0] if is_mean(worker) else -1
    for version, text, file in ledger.query(
        "SELECT version, metrics, file FROM evaluations JOIN versions USING (version)"
        " WHERE version > ?",
        max(incomparable, ledger.compared_from - 1),
    ):
        score = score_of(json.loads(text), best_by)
        is_better = score is not None and most is not None and score > most
        if is_better and not (ledger.store.folder / file).exists():
            most, lost = score, version
    return lost


def lost_best_warning(lost: int) -> str:
    """Returns the sentences for a version from ``lost_best``."""
    return (
        f"Version {lost} was the best one, but its weights were deleted before its evaluation "
        "arrived. 'best' is the best of the others. To keep more, raise aggregation.keep_versions."
    )


def _measured_later(ledger: LedgerReader, version: int) -> Metrics:
    with suppress(OSError, ValueError, LookupError, TypeError):  # it can be measured again
        found = json.loads((ledger.folder / RESULT).read_bytes())
        if (found["version"], found["weights_sha256"]) == (version, ledger.hash_of(version)):
            return dict(found["metrics"])
    return {}
