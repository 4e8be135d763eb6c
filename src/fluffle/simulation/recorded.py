"""Lets a stopped run start again from the beginning, and reuse its recorded trainings.

First, Fluffle moves the whole stopped run into a subfolder. A training is a function of its client,
its turn and its base. If the run stores its updates, the new run goes through the same events
again, but does not repeat finished trainings. If an update with the same client, turn and base is
recorded, the new run reuses it. Only trainings that had not finished before the stop are repeated.

When the new run has ended, Fluffle deletes the old run if both have the same versions. If Fluffle's
release, NumPy, TensorFlow or the experiment file has changed, the versions may differ. In this
case, the old run is kept as a run folder.

    .recorded/1/              the stopped run, as a run folder
    .recorded/1/index.json    hashes of base versions, and where each update is stored
    replaced-1/               an old run whose versions differ from the new versions
"""

from __future__ import annotations

import json
import logging
import shutil
from contextlib import closing, suppress
from dataclasses import replace
from itertools import count, zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from fluffle.aggregator.ledger import provenance, record
from fluffle.aggregator.ledger.archive import UPDATES, Place, read_kept
from fluffle.aggregator.ledger.damage import blamed
from fluffle.aggregator.ledger.disk import cannot_write
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.aggregator.ledger.seal import SEAL
from fluffle.aggregator.ledger.summary import SUMMARY
from fluffle.aggregator.ledger.weights import WEIGHTS
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.schemas import (
    ClientUpdate,
    DecodeError,
    Experiment,
    GlobalModel,
    Plan,
    UserError,
    decode,
)
from fluffle.schemas.tensors import tensors_sha256
from fluffle.worker.engines.registry import engine_of

if TYPE_CHECKING:
    from fluffle.worker.services.turn import Train

_log = logging.getLogger(__name__)

RECORDED = ".recorded"
INDEX = "index.json"
#: The log of events under the virtual clock.
EVENTS = "events.jsonl"
#: The parts of a run folder that are moved into the subfolder. The ledger is moved last. So if the
#: moving is interrupted, the next start finds the ledger, and moves the remaining parts.
_RUN = (
    UPDATES,
    WEIGHTS,
    *provenance.FILES,
    *record.FILES,
    SUMMARY,
    EVENTS,
    SEAL,
    f"{LEDGER}-shm",
    f"{LEDGER}-wal",
    LEDGER,
)
#: The subfolder has this name until it contains all parts of the run.
_NEW = "new"


class TrainingKey(NamedTuple):
    """Identifies one training: the client, the turn and the base version."""

    client: str
    turn: int
    base_version: int
    base_sha256: str


class RecordedUpdates:
    """Updates that this run stored before it was stopped. Their trainings need not be repeated."""

    def __init__(self, folder: Path) -> None:
        self._known: dict[TrainingKey, tuple[Path, Place]] = {}
        for part in _parts(folder):
            self._known |= {key: (part, place) for key, place in _index(part).items()}
        #: The hash of each base version, computed once for all clients.
        self._bases: dict[int, str] = {}

    def __len__(self) -> int:
        return len(self._known)

    def find(self, step: Train) -> ClientUpdate | None:
        """Returns the stored update for this training. Its run id is that of the present
        run. Returns None if no update is stored for this training.
        """
        if not self._known:
            return None
        turn = step.assignment
        model = step.model
        found = self._known.get(
            TrainingKey(turn.client, turn.turn, model.version, self._base_sha256(model))
        )
        body = read_kept(*found) if found else None
        if body is None:
            return None
        try:
            update = decode(body)
        except DecodeError:
            return None
        if not isinstance(update, ClientUpdate):
            return None
        return update.model_copy(update={"run": turn.run, "update_id": turn.assignment_id})

    def _base_sha256(self, model: GlobalModel) -> str:
        if model.version not in self._bases:
            self._bases[model.version] = tensors_sha256(model.tensors)
        return self._bases[model.version]


def start_over(run: RunContext) -> RunContext:
    """If the folder has an unfinished run, move its files aside, so that the run can begin
    again. Returns ``run``, but with the experiment of the unfinished run.

    Raises: UserError if the original weights are missing, or if code or data have changed.
    """
    folder = run.folder
    if not (folder / LEDGER).exists():
        return run
    with blamed(folder), closing(Ledger(folder)) as ledger:
        run = replace(run, experiment=ledger.as_begun(run.experiment))
        has_changes = ledger.check_continues(run)
        unfinished = ledger.open_run(run.experiment, "", 0, "virtual", run.code)
        version = ledger.latest_version()
        if unfinished and ledger.began_with_file() and run.initial is None:
            raise UserError(
                f"The run in {folder} was started with --initial FILE. Pass the same file again."
            )
        why = "its code or data have changed" if has_changes else why_not(run.experiment)
        known = ledger.trainings() if why is None else []
    if not unfinished:
        return run
    try:
        for part in _parts(folder) if has_changes else ():
            (part / INDEX).write_text("[]", encoding="utf-8")  # trained before the change
        taken = set_aside(folder, known)
    except OSError as error:
        raise cannot_write(folder, error) from error
    if version > 0:
        again = (
            f"reuses {taken} stored updates and repeats only the other trainings"
            if why is None
            else f"trains all clients again, because {why}"
        )
        _log.info(
            f"The run in {folder} had reached version {version}. Under the virtual clock, a run "
            f"starts again from the beginning. It {again}. The old results stay until the run has "
            "produced the same versions again."
        )
    return run


def why_not(experiment: Experiment) -> str | None:
    """Returns the reason why a run that begins again must repeat all trainings. Returns None if the
    run can reuse stored updates.
    """
    if not experiment.aggregation.keep_updates:
        return "the run stores no updates (aggregation.keep_updates)"
    if Plan.of(experiment, "delta").keeps_state:
        return "clients keep state between turns"
    engine = engine_of(experiment.training)
    if engine.trains_together:
        return f"{engine.title} trains several clients in one step"
    return None


def set_aside(folder: Path, known: list[Any]) -> int:
    """Move the files of an unfinished run into a subfolder. Returns the number of updates that
    need not be trained again.

    known: the ledger's ``trainings`` that may be reused. Raises: OSError.
    """
    new = folder / RECORDED / _NEW
    new.mkdir(parents=True, exist_ok=True)
    (new / INDEX).write_text(json.dumps(known), encoding="utf-8")
    for path in (folder / name for name in _RUN):
        if path.exists():
            path.rename(new / path.name)
    parts = _parts(folder)
    for part in parts[:-1]:
        if _has_all_of(parts[-1], part):
            shutil.rmtree(part)
        elif _has_all_of(part, parts[-1]):  # stopped before it had repeated all trainings
            shutil.rmtree(parts[-1])
            break
    return len(RecordedUpdates(folder))


def settle(folder: Path) -> None:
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
        (part / INDEX).unlink()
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
    same = _versions(part)[: len(versions)] == versions
    return same and _index(other).keys() <= _index(part).keys()


def _versions(folder: Path) -> list[str]:
    """Returns the hashes of a run's versions. The result is empty if an earlier release has kept
    only the run's updates.
    """
    if not (folder / LEDGER).exists():
        return []
    with closing(LedgerReader(folder)) as ledger:
        return ledger.hashes()


def _index(part: Path) -> dict[TrainingKey, Place]:
    with suppress(OSError, ValueError):
        rows = json.loads((part / INDEX).read_text(encoding="utf-8"))
        return {TrainingKey(*row[:4]): Place(*row[4:]) for row in rows}
    return {}
