"""Checks a run's ledger and files for ``fluffle verify``. docs/architecture.md lists the
invariants.
"""

import sqlite3

from fluffle.aggregator.ledger.checksum import change_since_seal
from fluffle.aggregator.ledger.facts.lost_states import lost_states
from fluffle.aggregator.ledger.reader import LEDGER, DamagedLedger, LedgerReader
from fluffle.aggregator.verify import files, invariants
from fluffle.aggregator.verify.replay import ReplayResult, replay
from fluffle.base.errors import describe

__all__ = ["CHECKS", "ReplayResult", "damage", "replay", "verify"]

#: The checks run in this order, because a problem from an early check may also explain problems
#: from later checks.
CHECKS: tuple[invariants.Check, ...] = (
    invariants.file_is_whole,
    invariants.run_is_known,
    invariants.versions_are_contiguous,
    invariants.updates_have_one_disposition,
    invariants.versions_say_what_they_are_made_of,
    invariants.updates_have_their_places,
    invariants.updates_are_ours,
    invariants.staleness_is_true,
    invariants.cohorts_count_once,
    invariants.clients_keep_their_distance,
    invariants.sites_count_once,
    invariants.waiting_updates_are_buffered,
    invariants.rejections_have_reasons,
    invariants.evaluations_are_of_versions,
    files.weights_are_there,
    files.sums_are_there,
    files.kept_updates_are_there,
)


def verify(ledger: LedgerReader) -> list[str]:
    """Returns the problems of a run: its ``damage``, or else that states were lost."""
    if found := damage(ledger):
        return found
    lost = lost_states(ledger)
    return [lost.certain_text()] if lost and lost.certainly else []


def damage(ledger: LedgerReader) -> list[str]:
    """Returns the problems of a run's record. Each problem is one line with the evidence. The list
    is empty if there are no problems.

    Raises: UnknownExperiment if this release cannot read the run's experiment.
    """
    found: list[str] = []
    try:
        experiment = ledger.experiment
        for check in CHECKS:
            found += check(ledger, experiment)
        # Compare the ledger with its hash only if no check has found a problem, because the checks'
        # messages are more precise.
        if not found and (change := change_since_seal(ledger.folder / LEDGER)) is not None:
            found.append(f"ledger.sqlite is damaged: {change}")
    except (DamagedLedger, sqlite3.DatabaseError) as error:
        found.append(f"ledger.sqlite is damaged: {error}")
    except (KeyError, TypeError, ValueError) as error:
        found.append(f"ledger.sqlite has invalid values: {describe(error, 400)}")
    return found
