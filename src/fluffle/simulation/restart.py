"""Lets a simulation start again from the beginning, if it cannot continue from a checkpoint.

First, Fluffle moves the whole stopped run into a subfolder. When the new run has ended, Fluffle
deletes the old run if both have the same versions. If Fluffle's release, NumPy, TensorFlow or the
experiment file has changed, the versions may differ. In this case, the old run is kept.

    .recorded/1/    the stopped run, as a run folder
    replaced-1/     an old run whose versions differ from the new versions
"""

import logging
import shutil
from contextlib import closing
from itertools import count, zip_longest
from pathlib import Path

from fluffle.aggregator.ledger import experiment_and_environment, provenance
from fluffle.aggregator.ledger.checksum import SEAL
from fluffle.aggregator.ledger.corruption_checks import diagnose_damage
from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.aggregator.ledger.orphan_files import RECORDED, refuse_newer
from fluffle.aggregator.ledger.reader import LEDGER, SIDE_FILES, LedgerReader
from fluffle.aggregator.ledger.rollback import origin_of
from fluffle.aggregator.ledger.summary import SUMMARY
from fluffle.aggregator.ledger.update_archive import UPDATES
from fluffle.aggregator.ledger.weights_store import WEIGHTS
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.base.command_lines import option
from fluffle.schemas import UserError
from fluffle.schemas.weights.client_states import STATES
from fluffle.simulation.checkpoints import CHECKPOINT
from fluffle.simulation.events import EVENTS

_log = logging.getLogger(__name__)

#: The parts of a run folder that are moved into the subfolder. The ledger is moved last. So if the
#: moving is interrupted, the next start finds the ledger, and moves the remaining parts.
_RUN = (
    CHECKPOINT,
    STATES,
    UPDATES,
    WEIGHTS,
    *provenance.FILES,
    *experiment_and_environment.FILES,
    SUMMARY,
    EVENTS,
    SEAL,
    *SIDE_FILES,
    LEDGER,
)
#: The subfolder has this name until it contains all parts of the run.
_NEW = "new"


def start_over(run: RunContext) -> None:
    """Move the files of the folder's run aside, so that the run can begin again.

    Raises: UserError if the original weights are missing, or if the ledger lacks versions.
    """
    folder = run.folder
    with diagnose_damage(folder), closing(Ledger(folder)) as ledger:
        if "run_id" not in ledger.meta:
            return
        refuse_newer(folder, ledger.latest_version(), int(ledger.meta["epoch"]))
        if ledger.began_with_file() and run.initial is None and origin_of(folder) is None:
            raise UserError(
                f"The run in {folder} was started with {option('initial')}. Pass the same weights "
                "again."
            )
    with explain_write_errors(folder):
        _set_aside(folder)


def _set_aside(folder: Path) -> None:
    new = folder / RECORDED / _NEW
    new.mkdir(parents=True, exist_ok=True)
    for path in (folder / name for name in _RUN):
        if path.exists():
            path.rename(new / path.name)
    parts = _parts(folder)
    for part in parts[:-1]:
        if _has_all_of(parts[-1], part):
            shutil.rmtree(part)
        elif _has_all_of(part, parts[-1]):  # stopped before it had repeated all versions
            shutil.rmtree(parts[-1])
            break


def reconcile_stopped_runs(folder: Path) -> None:
    """When a run has ended, compare it with the stopped runs that it repeats. If a stopped run made
    the same versions, delete its files. Otherwise, keep its files in a folder ``replaced-…``.
    """
    made = _versions(folder)
    for part in _parts(folder):
        before = _versions(part)
        if made[: len(before)] == before:
            continue
        places = (folder / f"replaced-{number}" for number in count(1))
        place = next(place for place in places if not place.exists())
        part.rename(place)
        pairs = enumerate(zip_longest(before, made))
        first = next(version for version, (one, other) in pairs if one != other)
        _log.warning(
            f"The run was repeated after the stop. From version {first} on, the new results differ "
            f"from the old results. {place} still contains the old run."
        )
    shutil.rmtree(folder / RECORDED, ignore_errors=True)


def _parts(folder: Path) -> list[Path]:
    """Returns the runs that were set aside, the newest last."""
    there = [path for path in (folder / RECORDED).glob("*") if path.name.isdigit()]
    parts = sorted(there, key=lambda path: int(path.name))
    new = folder / RECORDED / _NEW
    if (new / LEDGER).exists():
        number = int(parts[-1].name) + 1 if parts else 1
        parts.append(new.rename(new.with_name(str(number))))
    return parts


def _has_all_of(part: Path, other: Path) -> bool:
    versions = _versions(other)
    return _versions(part)[: len(versions)] == versions


def _versions(folder: Path) -> list[str]:
    """Returns the hashes of a run's versions. The result is empty if an earlier release has kept
    only the run's updates.
    """
    if not (folder / LEDGER).exists():
        return []
    with closing(LedgerReader(folder)) as ledger:
        return ledger.hashes()
