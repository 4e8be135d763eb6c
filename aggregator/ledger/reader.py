"""Reads a ledger, for summaries, reports and ``fluffle verify``. Changes nothing."""

import json
import shutil
import sqlite3
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from fluffle.aggregator.coordinator.effects import FIRSTS, VERSIONS, ResumeState, UpdateRecord
from fluffle.aggregator.coordinator.rejection_groups import OF_THE_TRAINING, OF_THEIR_TIME
from fluffle.aggregator.coordinator.site_metric_means import REMEMBERED
from fluffle.aggregator.ledger.client_states import StateKey, state_file, state_files
from fluffle.aggregator.ledger.machine_records import Faults, Stay, read_faults, read_stays
from fluffle.aggregator.ledger.schema import SCHEMA, has_table, migrate, schema_of
from fluffle.aggregator.ledger.site_results import (
    SiteResult,
    bins_of,
    first_comparable,
    has_results,
    newest_yardstick,
    results_of,
)
from fluffle.aggregator.ledger.strategy_cache import OPEN, read_entries
from fluffle.aggregator.ledger.update_records import (
    buffered_records,
    first_records,
    optional_facts,
    version_records,
)
from fluffle.aggregator.ledger.wal_check import examine_log
from fluffle.aggregator.ledger.weights_store import WeightsStore
from fluffle.aggregator.strategies.methods.balanced.strategy import has_delta_cache, without_sites
from fluffle.schemas import ClientUpdate, Experiment, Tensors, UserError, decode
from fluffle.schemas.messages import INITIALISE, assignment_id, client_of, state_name
from fluffle.schemas.wire.update_facts import from_json

LEDGER = "ledger.sqlite"
_JOURNAL = f"{LEDGER}-journal"
_LOG = f"{LEDGER}-wal"
_INDEX = f"{LEDGER}-shm"
#: The files that SQLite may keep beside the ledger.
SIDE_FILES = (_INDEX, _LOG, _JOURNAL)
#: The remedies for those errors of SQLite that say nothing about the file's contents.
_OUT_OF_REACH = {
    sqlite3.SQLITE_BUSY: "repeat the command",
    **dict.fromkeys(
        (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM),
        f"check that this user may read all files {LEDGER}*",
    ),
}
#: An aggregator never publishes an attempt with a larger number.
_MAX_ATTEMPTS = 2**31


class NoRun(UserError):
    """This folder has no run."""


class DamagedLedger(UserError):
    """SQLite cannot read the ledger, or the ledger has invalid values."""

    def __init__(self, file: Path, error: Exception | str) -> None:
        super().__init__(
            f"{file} is damaged ({error}): restore a copy of the run folder, or choose another "
            "--out. fluffle verify lists the problems"
        )


class UnknownExperiment(UserError):
    """The experiment in a ledger has keys or values that this release does not know."""

    def __init__(self, file: Path, error: ValidationError) -> None:
        first = error.errors()[0]
        why = f"{'.'.join(map(str, first['loc']))}: {first['msg']}".lstrip(": ")
        super().__init__(
            f"this release of Fluffle cannot read the experiment in {file} ({why}). If a newer "
            "release led this run, use that release. Otherwise the ledger is damaged: restore a "
            "copy of the run folder."
        )


#: The outcome under which the table ``traffic`` has the bytes of the updates in deleted versions.
PRUNED = "pruned"


class Pruned(BaseModel):
    """What remains of the versions that ``pruning`` has deleted."""

    #: The ledger has all versions from this one on, and only some earlier ones.
    until: int = 0
    #: For each site: the number of its deleted updates, and the name of its state before ``until``.
    updates: dict[str, int] = {}
    states: dict[str, str] = {}

    @property
    def counted(self) -> int:
        """The number of deleted updates."""
        return sum(self.updates.values())


class LedgerReader:
    """Reads the ledger of one run. Not thread-safe."""

    def __init__(self, folder: Path) -> None:
        """Raises: UserError if there is no ledger of Fluffle."""
        if not (folder / LEDGER).is_file():
            raise NoRun(f"{folder} is not a run folder: it has no {LEDGER}")
        self.folder = folder
        self.store = WeightsStore(folder)
        try:
            self._db = _migrated(_open(folder / LEDGER), folder / LEDGER)
            begun = self._db.execute("SELECT 1 FROM meta WHERE key = 'run_id'").fetchone()
        except sqlite3.DatabaseError as error:
            if remedy := _OUT_OF_REACH.get(getattr(error, "sqlite_errorcode", 0) & 0xFF):
                raise UserError(f"{folder / LEDGER} cannot be read ({error}): {remedy}") from error
            raise UserError(f"{folder / LEDGER} is not a ledger: {error}") from error
        if not begun:
            if (damage := examine_log(folder / LEDGER).damage) is not None:
                raise DamagedLedger(folder / LEDGER, damage)
            raise NoRun(f"{folder} has no run yet: its ledger is empty")

    @contextmanager
    def snapshot(self) -> Iterator[None]:
        """Inside this context, all queries see the same state of the ledger, even while an
        aggregator writes.
        """
        self._db.execute("BEGIN")
        try:
            yield
        finally:
            self._db.execute("ROLLBACK")

    def has_moved_on(self) -> bool:
        """Returns whether an aggregator has recorded further versions or updates since this
        snapshot began. After such changes, the aggregator may have deleted files that the snapshot
        names.
        """
        if not self._db.in_transaction:
            return False
        if self.query("PRAGMA journal_mode") == [("delete",)]:
            return False  # the aggregator waits for this snapshot
        newest = "SELECT (SELECT MAX(rowid) FROM versions), (SELECT COUNT(*) FROM updates)"
        with closing(_open(self.folder / LEDGER)) as db:
            return bool(db.execute(newest).fetchone() != self._db.execute(newest).fetchone())

    @property
    def meta(self) -> dict[str, str]:
        """The ledger's facts about the whole run, by name."""
        return dict(self.query("SELECT key, value FROM meta"))

    @property
    def experiment(self) -> Experiment:
        """The experiment of the run. Raises: UnknownExperiment if this release does not know its
        keys or values; KeyError if the ledger has no experiment.
        """
        try:
            return Experiment.stored(self.meta["experiment"])
        except ValidationError as error:
            raise UnknownExperiment(self.folder / LEDGER, error) from error

    @property
    def pruned(self) -> Pruned:
        """What an endless run has deleted."""
        return Pruned.model_validate_json(self.meta.get("pruned", "{}"))

    @property
    def compared_from(self) -> int:
        """The first version since the last change of the data."""
        return int(self.meta.get("compared_from", 0))

    def latest_version(self) -> int:
        """Returns the number of the newest version. Returns -1 if the run has no version yet."""
        return int(self.query("SELECT COALESCE(MAX(version), -1) FROM versions")[0][0])

    def seen(self, update_id: str) -> bool:
        """Returns whether the ledger has recorded an update with this id."""
        return bool(self.query("SELECT 1 FROM updates WHERE update_id = ?", update_id))

    def count(self, what: str, *parameters: Any) -> int:
        """Returns the number of rows. what: the name of a table, or "TABLE WHERE CONDITION"."""
        return int(self.query(f"SELECT COUNT(*) FROM {what}", *parameters)[0][0])

    def query(self, sql: str, *parameters: Any) -> list[Any]:
        """Returns the rows of a read-only query. Raises: DamagedLedger."""
        try:
            return self._db.execute(sql, parameters).fetchall()
        except sqlite3.DatabaseError as error:
            if is_damage(error):
                raise DamagedLedger(self.folder / LEDGER, error) from error
            raise

    def hashes(self) -> list[str]:
        """Returns the hash of each recorded version's weights, the oldest first."""
        rows = self.query("SELECT weights_sha256 FROM versions ORDER BY version")
        return [sha256 for (sha256,) in rows]

    def hash_of(self, version: int) -> str:
        """Returns the hash of a recorded version's weights."""
        ((sha256,),) = self.query("SELECT weights_sha256 FROM versions WHERE version = ?", version)
        return str(sha256)

    def file_of(self, version: int) -> str:
        """Returns the name of a version's weights file, which may have been deleted."""
        ((file,),) = self.query("SELECT file FROM versions WHERE version = ?", version)
        return str(file)

    def began_with_file(self) -> bool:
        """Returns whether the user gave the weights of version 0 (``--initial``). Without
        ``--initial``, a worker or the evaluator made these weights.
        """
        return self.latest_version() >= 0 and not self.count("updates WHERE version = 0")

    def newest_turn(self) -> int:
        """Returns the highest turn that has a recorded update, or -1 if no turn has one."""
        return int(self.query("SELECT COALESCE(MAX(turn), -1) FROM updates")[0][0])

    def kept(self) -> tuple[int, int]:
        """Returns the number of complete updates that the run has stored, and their size in
        bytes. The weights of version 0 are stored too, but count only for the size.
        """
        ((updates, size),) = self.query(
            "SELECT COUNT(NULLIF(turn, 0)), TOTAL(bytes)"
            " FROM kept LEFT JOIN updates USING (update_id)"
        )
        return updates, int(size)

    def evaluations(self) -> list[tuple[int, str, int, float]]:
        """Returns the first evaluation of each version: version, metrics (JSON), examples and
        time.
        """
        return self.query(
            "SELECT version, metrics, examples, MIN(elapsed_s) FROM evaluations"
            " GROUP BY version ORDER BY version"
        )

    def newest_evaluation(self, version: int) -> tuple[dict[str, float], str]:
        """Returns a version's metrics and who has measured them. Without any, both are empty."""
        rows = self.query("SELECT metrics, worker FROM evaluations WHERE version = ?", version)
        metrics, worker = rows[-1] if rows else ("{}", "")
        return json.loads(metrics), worker

    def counted_clients(self) -> list[str]:
        """Returns the clients of which at least one training has counted."""
        select = "SELECT DISTINCT client FROM updates WHERE disposition = 'counted' AND turn > 0"
        return [client for (client,) in self.query(select)]

    def has_site_results(self) -> bool:
        """Returns whether any site has shared the metrics of its held-out examples."""
        return has_results(self._db)

    def site_results(self, site: str, until: int, most: int = -1) -> list[SiteResult]:
        """Returns a site's results up to the version ``until``, the newest first. most: the largest
        number of results; -1 for all.
        """
        return results_of(self._db, site, most, until)

    def heard(self, told_for: int | None) -> list[tuple[int, dict[str, float]]]:
        """Returns the evaluations that the strategy received just before it made the version
        ``told_for``, as pairs (evaluated version, metrics).

        If ``told_for`` is None, returns the evaluations that the strategy has not received yet.
        """
        rows = self.query(
            "SELECT version, metrics FROM heard WHERE told_for IS ? ORDER BY version", told_for
        )
        return [(version, json.loads(metrics)) for version, metrics in rows]

    @property
    def best_by(self) -> str | None:
        """``experiment.best_by``, read without the cost of checking the whole experiment."""
        table = json.loads(self.meta.get("experiment", "{}")).get("experiment", {})
        return str(table["best_by"]) if table.get("best_by") else None

    def best(self) -> tuple[int, str] | None:
        """Returns the best evaluated version and its weights file. Returns None if no version was
        evaluated.

        A version counts only if its weights file still existed when the evaluation arrived.
        """
        known = self.meta.get("best")
        if known is None:
            return None
        version, file, _ = json.loads(known)
        return version, file

    def versions_in_use(self) -> list[int]:
        """Returns the version that each site uses, by its last update. A site that names none uses
        what it has received. A site that is further behind has not judged the new versions.
        """
        facts, join = "NULL", ""
        if self.has_optional_facts():
            facts, join = "facts", "LEFT JOIN optional_facts USING (update_id)"
        rows = self.query(
            f"SELECT client, MAX(base_version), {facts} FROM updates {join}"
            " WHERE (version IS NULL OR version >= ?) AND turn > 0 GROUP BY client",
            self.latest_version() - 1,
        )
        newest = max((base for _, base, _ in rows), default=0)
        return [
            from_json(text).get("version_in_use", base)
            for _, base, text in rows
            if base >= newest - 1
        ]

    def departures(self) -> dict[int, list[str]]:
        """Returns the sites that were removed or have withdrawn, by the last version before."""
        stored = json.loads(self.meta.get("departures", "{}"))
        return {int(version): sites for version, sites in stored.items()}

    def withdrawn(self) -> set[str]:
        """Returns the listed sites that have left the run, and have not trained since."""
        left = {site: at for at, sites in sorted(self.departures().items()) for site in sites}
        later = (
            "SELECT 1 FROM updates WHERE version > ? AND base_version > ? AND client = ? LIMIT 1"
        )
        return {
            site
            for site, version in left.items()
            if site in self.experiment.residents and not self.query(later, version, version, site)
        }

    def cache_rows(self, beginning: str = "") -> dict[str, str]:
        """Returns the files in which the strategy keeps arrays for each client, by their rows."""
        chosen = "SELECT entry, file FROM cache WHERE entry GLOB ? ORDER BY entry"
        return dict(self.query(chosen, f"{beginning}*"))

    def cache_files(self) -> list[str]:
        """Returns the files of all ``cache_rows``."""
        return [*self.cache_rows().values()]

    def open_entry_files(self) -> list[str]:
        """Returns those of ``cache_files`` that belong to the saved open buffer."""
        return [*self.cache_rows(OPEN).values()]

    def load(self) -> ResumeState:
        """Returns the state from which the run continues."""
        meta = self.meta
        first = first_comparable(self._db)
        checkpoint = ResumeState(
            turn=int(meta.get("turn", 0)),
            elapsed_s=float(meta.get("elapsed_s", 0)),
            unheard=self.heard(None),
            heard=int(self.query("SELECT COALESCE(MAX(version), -1) FROM heard")[0][0]),
            evaluations=[
                (v, json.loads(text)) for v, text, _, _ in self.evaluations() if v >= first
            ],
            yardstick=newest_yardstick(self._db),
            editions=json.loads(meta.get("editions", "{}")),
            compared_from=self.compared_from,
            send_change=frozenset(meta.get("send_change", "").split()),
        )
        rows = self.query("SELECT version, file FROM versions ORDER BY version DESC LIMIT 1")
        if not rows:
            return checkpoint
        ((checkpoint.version, file),) = rows
        checkpoint.state = self.store.read(file)
        on_disk = has_delta_cache(checkpoint.state)
        checkpoint.state |= read_entries(self.store, self.cache_rows(), checkpoint.version, on_disk)
        if meta.get("buffer_file"):
            saved = self.store.read(meta["buffer_file"])
            is_whole = any(key.startswith("model/") for key in saved)  # see ``SaveBuffer.whole``
            checkpoint.state = saved if is_whole else checkpoint.state | saved
        gone = self.departures().get(checkpoint.version, ())
        checkpoint.state = without_sites(checkpoint.state, gone)
        checkpoint.updates = self.count("updates WHERE disposition = 'counted' AND version > 0")
        checkpoint.updates += self.pruned.counted
        checkpoint.buffered = buffered_records(self._db)
        recent = range(max(1, checkpoint.version - VERSIONS + 1), checkpoint.version + 1)
        checkpoint.recent = [version_records(self._db, version) for version in recent]
        checkpoint.firsts = first_records(self._db, FIRSTS)
        for (body,) in self.query("SELECT body FROM waiting ORDER BY rowid"):
            update = decode(body)
            assert isinstance(update, ClientUpdate)
            checkpoint.waiting.append(update)
        checkpoint.residents = dict(
            self.query(
                "SELECT client, MAX(base_version) FROM updates"
                " WHERE client GLOB '*[^0-9]*' AND disposition != 'unused' GROUP BY client"
            )
        )
        checkpoint.site_results = {
            site: {result.version: result.metrics for result in results}
            for site in (self.experiment.residents if self.has_site_results() else ())
            if (results := self.site_results(site, checkpoint.version, REMEMBERED))
        }
        for site in self.withdrawn():
            checkpoint.site_results.pop(site, None)
        checkpoint.site_bins = bins_of(self._db, checkpoint.site_results)
        failed = self.query("SELECT DISTINCT client FROM failures WHERE client GLOB '*[^0-9]*'")
        checkpoint.failed_sites = [site for (site,) in failed if site not in checkpoint.residents]
        # In a site's update, ``turn`` is the attempt + 1. Ignore very large numbers: a site may
        # send an attempt that the aggregator has never published.
        ((checkpoint.attempt,),) = self.query(
            "SELECT COALESCE(MAX(turn), 0) FROM updates WHERE client GLOB '*[^0-9]*'"
            " AND disposition = 'unused' AND base_version = ? AND turn < ?",
            checkpoint.version,
            _MAX_ATTEMPTS,
        )
        if self.experiment.dp_sgd is not None:
            checkpoint.trainings = self.arrived_updates()
            counts = "SELECT client, examples FROM updates WHERE turn > 0 ORDER BY rowid DESC"
            checkpoint.noisy_counts = dict(self.query(counts))
        return checkpoint

    def arrived_updates(self) -> Counter[str]:
        """Returns how many updates of each client have arrived, whether or not they count."""
        run_id = self.meta["run_id"]
        held = self.query("SELECT client, COUNT(*) FROM updates WHERE turn > 0 GROUP BY client")
        rejected = self.query(
            "SELECT message_id, reason FROM rejections WHERE message_id != ?",
            assignment_id(run_id, INITIALISE, "0"),
        )
        return Counter(dict(held)) + Counter(
            client
            for name, reason in rejected
            if reason in OF_THE_TRAINING + OF_THEIR_TIME and (client := client_of(run_id, name))
        )

    def history(self) -> Iterator[tuple[int, list[UpdateRecord]]]:
        """Yields every version together with its updates, in order. Only one version is in
        memory at a time.
        """
        for version in range(max(1, self.pruned.until), self.latest_version() + 1):
            yield version, version_records(self._db, version)

    def optional_facts(self) -> dict[str, dict[str, Any]]:
        """Returns the optional facts of the updates that have some, by update id."""
        return optional_facts(self._db)

    def has_optional_facts(self) -> bool:
        """Returns whether the ledger has the table ``optional_facts``."""
        return has_table(self._db, "optional_facts")

    def client_states(self, with_buffer: bool = True, before: int | None = None) -> dict[str, str]:
        """Returns for each client the name of the state that the client had after its last update.
        Only updates in a version count, and if ``with_buffer`` is True, those in the open buffer.
        before: only versions before this one count.
        """
        pruned = self.pruned
        names = pruned.states
        for client, turn, base_version in self.query(
            "SELECT client, turn, base_version FROM updates"
            " WHERE turn > 0 AND disposition IN ('counted', ?)"
            " AND (version IS NULL OR version BETWEEN ? AND ?)"
            " ORDER BY version IS NULL, version, position",
            "buffered" if with_buffer else "counted",
            pruned.until,
            self.latest_version() if before is None else before - 1,
        ):
            names[client] = state_name(names.get(client, ""), turn, base_version)
        return names

    def worker_stays(self) -> list[Stay]:
        """Returns the times in which pooled workers were present, the earliest first."""
        return read_stays(self._db)

    def worker_faults(self) -> dict[str, Faults]:
        """Returns for each worker the trainings that have failed there and succeeded elsewhere."""
        return read_faults(self._db)

    def state_files(self) -> dict[StateKey, str]:
        """Returns the files of the states that pooled clients have sent."""
        return state_files(self._db)

    def read_state(self, key: StateKey) -> Tensors | None:
        """Returns such a state as it travels; None if the ledger does not have it. Raises:
        UserError if its file is damaged.
        """
        file = self._state_file(key)
        return None if file is None else self.store.read(file)

    def _state_file(self, key: StateKey) -> str | None:
        return state_file(self._db, key)

    def close(self) -> None:
        """Close the database. A second call does no harm."""
        self._db.close()


def _open(file: Path) -> sqlite3.Connection:
    """Open the ledger read-only. The function also works on a read-only disk."""
    where = file.absolute().as_uri()
    db = sqlite3.connect(f"{where}?mode=ro", uri=True, isolation_level=None, timeout=30)
    try:
        db.execute("SELECT 1 FROM sqlite_master")
    except sqlite3.OperationalError as error:
        db.close()
        if error.sqlite_errorcode == sqlite3.SQLITE_READONLY_ROLLBACK:
            return _recovered(file, _JOURNAL)
        if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
            raise
        if file.with_name(_LOG).exists():
            if file.with_name(_INDEX).exists():  # an aggregator may be writing
                raise
            return _recovered(file, _LOG)
        # To read, SQLite creates a file beside the ledger. SQLite could not create the file, so the
        # disk is read-only and no process can write to the ledger.
        db = sqlite3.connect(f"{where}?mode=ro&immutable=1", uri=True, isolation_level=None)
    return db


def _recovered(file: Path, journal: str) -> sqlite3.Connection:
    """Returns a copy of a killed aggregator's ledger that SQLite cannot read without writing: to
    undo a transaction of a rollback journal, or to make the index of a write-ahead log.
    """
    copy = sqlite3.connect(":memory:", isolation_level=None)
    with tempfile.TemporaryDirectory(prefix="fluffle-") as folder:
        try:
            for name in (journal, LEDGER):
                shutil.copyfile(file.with_name(name), Path(folder, name))
        except OSError as error:  # for example, the next aggregator has just started
            raise UserError(f"{file} cannot be read now ({error}): repeat the command") from error
        with closing(sqlite3.connect(Path(folder, LEDGER))) as db:
            db.backup(copy)
    return copy


def is_damage(error: sqlite3.Error) -> bool:
    """Returns whether a damaged file or disk caused this error. Most other errors are mistakes
    in Fluffle's code.
    """
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_IOERR)


def _migrated(db: sqlite3.Connection, file: Path) -> sqlite3.Connection:
    """Returns the database with the present schema. A database with an older schema is copied to
    memory and migrated there.
    """
    if schema_of(db, file) == SCHEMA:
        return db
    copy = sqlite3.connect(":memory:", isolation_level=None)
    db.backup(copy)
    db.close()
    copy.execute("BEGIN")
    migrate(copy, file)
    copy.execute("COMMIT")
    return copy
