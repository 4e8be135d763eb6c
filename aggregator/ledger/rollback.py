"""Prepares the folder of a new run that begins with an older version of another run.

A run's ledger never loses versions, because sites have received them. So a rollback leaves the
old run as it is. The new folder has the old weights and their origin::

    rollback/origin.json
    rollback/weights/model-v000012-….msgpack

An aggregator that is started in this folder makes version 0 from these weights.
"""

import logging
from pathlib import Path

from pydantic import BaseModel, ValidationError

from fluffle.aggregator.ledger.disk import make_folder
from fluffle.aggregator.ledger.facts.sites import first_versions
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.weights_store import WeightsStore
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.strategies.base import model_of
from fluffle.base.durable_files import make_folders, replace_file
from fluffle.base.errors import printable
from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.tables.columns import Columns, columns_from_json, columns_to_json
from fluffle.schemas.tables.task_and_partition import TaskTable
from fluffle.schemas.tensors import model_groups

_log = logging.getLogger(__name__)

#: The folder in the new run's folder.
ROLLBACK = "rollback"
_COLUMNS = "columns.json"
_ENCODING = "encoding.json"
_ORIGIN = "origin.json"


class RollbackSource(BaseModel):
    """The version with which a new run begins."""

    run_id: str
    version: int
    #: The sites that the user named, which have no update in this version.
    before_sites: list[str]
    #: The name of the weights file.
    file: str


def first_version_of(ledger: LedgerReader, site: str) -> int:
    """Returns the first version that contains an update of the site."""
    firsts = first_versions(ledger)
    if site not in firsts:
        raise UserError(
            f"No version in {ledger.folder} contains an update of {printable(site, 80)}. These "
            f"sites have counted: {', '.join(sorted(firsts)) or 'none'}."
        )
    return firsts[site]


def kept_versions(ledger: LedgerReader) -> list[int]:
    """Returns the versions whose weights the run folder has, the oldest first."""
    return [*kept_times(ledger)]


def kept_times(ledger: LedgerReader) -> dict[int, float]:
    """Returns when each of these versions was made, in seconds since 1970."""
    there = {path.name for path in ledger.store.folder.glob("model-*")}
    rows = ledger.query("SELECT version, file, made_at FROM versions ORDER BY version")
    return {version: made_at for version, file, made_at in rows if file in there}


def prepare_rollback(ledger: LedgerReader, version: int, before_sites: list[str], to: Path) -> None:
    """Store a version of this run in the new folder ``to``."""
    weights = model_groups(model_of(ledger.store.read(ledger.file_of(version))))
    with explain_os_errors(f"write {to}"):
        if to.exists() and any(to.iterdir()):
            raise UserError(f"--out {to} is not empty. Choose a new folder.")
        make_folder(to)
        make_folders(to / ROLLBACK)
        file = WeightsStore(to / ROLLBACK).write("model", version, 0, weights)
        origin = RollbackSource(
            run_id=ledger.meta["run_id"], version=version, before_sites=before_sites, file=file
        )
        if columns := ledger.experiment.task.columns:
            replace_file(to / ROLLBACK / _COLUMNS, columns_to_json(columns))
        if encoding := ledger.experiment.task.encoding:
            replace_file(to / ROLLBACK / _ENCODING, encoding)
        replace_file(to / ROLLBACK / _ORIGIN, origin.model_dump_json(indent=1) + "\n")


def origin_of(folder: Path) -> RollbackSource | None:
    """Returns the version with which the run in this folder begins; None if the folder is not from
    a rollback.
    """
    if not (folder / ROLLBACK).exists():
        return None
    try:
        return RollbackSource.model_validate_json((folder / ROLLBACK / _ORIGIN).read_bytes())
    except OSError, ValidationError:
        raise UserError(
            f"{folder / ROLLBACK / _ORIGIN} is missing or damaged. Run fluffle rollback again, "
            "with another --out."
        ) from None


def first_columns(folder: Path) -> Columns:
    """Returns the columns with the scales that a rollback's weights expect."""
    file = folder / ROLLBACK / _COLUMNS
    try:
        return columns_from_json(file.read_bytes()) if file.exists() else ()
    except OSError, ValidationError:
        raise UserError(f"{file} is damaged. Run fluffle rollback again.") from None


def first_encoding(folder: Path) -> str | None:
    """Returns the ``task.encoding`` that a rollback's weights expect."""
    file = folder / ROLLBACK / _ENCODING
    try:
        return TaskTable(encoding=file.read_text("utf-8")).encoding if file.exists() else None
    except OSError, ValueError:
        raise UserError(f"{file} is damaged. Run fluffle rollback again.") from None


def check_can_hold(run: RunContext) -> None:
    """For a run without a trained version. Raises: UserError if version 0 has learnt nothing."""
    if run.initial is None and origin_of(run.folder) is None:
        raise UserError(
            f"experiment.hold would give the sites an untrained model, because {run.folder} has "
            "learnt nothing yet. Remove the key, or make this folder with fluffle rollback."
        )


def first_weights(run: RunContext) -> Tensors | None:
    """Returns the weights for version 0 of a new run: those of a rollback or of ``--initial``, or
    None.
    """
    origin = origin_of(run.folder)
    if origin is None:
        return run.initial
    if run.initial is not None:
        raise UserError(
            f"{run.folder} has the first weights from fluffle rollback. Remove --initial, or "
            "choose another --out."
        )
    _log.info(f"this run begins with version {origin.version} of run {origin.run_id}")
    for site in sorted(set(origin.before_sites) & set(run.experiment.residents)):
        _log.warning(
            f"{site} takes part again. If its data are not corrected yet, remove it from "
            "participation.residents."
        )
    return WeightsStore(run.folder / ROLLBACK).read(origin.file)
