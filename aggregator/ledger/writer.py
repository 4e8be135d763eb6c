"""The ledger: one SQLite file that records what happened to every update.

A version and the updates in it are recorded in one transaction. The files beside the ledger contain
the weights (``weights_store``) and the kept updates (``update_archive``). Weights and updates are
written and fsynced before the transaction that names their files. ``schema`` describes the tables,
``reader`` reads them, ``database`` has the transactions.
"""

import json
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from fluffle.aggregator.coordinator.effects import (
    MakeVersion,
    RecordNewData,
    ResumeState,
    SaveBuffer,
    UpdateRecord,
)
from fluffle.aggregator.ledger.change_capture import Replicator
from fluffle.aggregator.ledger.client_states import StateKey, delete_other_states, insert_states
from fluffle.aggregator.ledger.earlier import FIRST_FORMULA, FORMULA_SINCE, formula_label
from fluffle.aggregator.ledger.facts.failed_evaluations import FAILED_EVALUATIONS, FailedEvaluations
from fluffle.aggregator.ledger.facts.totals import Traffic
from fluffle.aggregator.ledger.machine_records import Faults, Stay, write_workers
from fluffle.aggregator.ledger.pruning import prune
from fluffle.aggregator.ledger.rollback_versions import RollbackVersions, keeps_older_versions
from fluffle.aggregator.ledger.site_results import delete_means, insert_result, newest_yardstick
from fluffle.aggregator.ledger.start_or_resume import RunEntry
from fluffle.aggregator.ledger.strategy_cache import (
    HAS_CACHE,
    OPEN,
    PREFIX,
    CacheFiles,
    has_own_file,
    make_writable,
)
from fluffle.aggregator.ledger.update_archive import Archive, ArchiveLocation
from fluffle.aggregator.ledger.update_records import delete_buffered, insert_records
from fluffle.aggregator.ledger.weights_retention import (
    ANNOUNCED,
    awaited_files,
    needed_files,
    new_best,
    with_announcement,
    without_announcement,
)
from fluffle.aggregator.ledger.weights_store import WeightsStore, start_hashing
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.aggregator.strategies.extras import is_built_in
from fluffle.aggregator.strategies.methods.balanced.earlier import without_retired
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    Evaluation,
    Tensors,
    UserError,
    encode,
    tensors_sha256,
)
from fluffle.schemas.codec import Buffer
from fluffle.schemas.metrics.site_metrics import EVALUATOR, evaluation_set_name

#: How many rejected messages get their own row, for each reason and sender. Further messages are
#: only counted. The limit is for each sender, so one sender cannot use up the rows of others.
MAX_REJECTIONS = 10_000
#: How many failures of a sender get their own row in one epoch. The first limit applies to failures
#: of requested trainings, the second limit to all other failures. Further failures are only
#: counted, in the client's last row.
MAX_ASKED = 10_000
MAX_UNASKED = 1000
#: The largest number of evaluators of one version.
MAX_EVALUATORS = 8


class Ledger(RunEntry):
    """The ledger of one run. Not thread-safe: only the aggregator's own thread uses it."""

    SAVED = saved_fields("_archive", "_failures")

    def __init__(
        self,
        folder: Path,
        durable: bool = True,
        on_locked: Callable[[], None] | None = None,
        replica: Replicator | None = None,
    ) -> None:
        """Open the run's ledger for writing. The arguments are the same as for ``Database``."""
        super().__init__(folder, durable, on_locked, replica)
        self.store = WeightsStore(folder, durable) if replica is None else replica.store
        self._archive: Archive | None = None
        self._every_updates = 0
        self._is_endless = False
        self._has_user_strategy = False
        self._cache_can_wait = False
        self._older: RollbackVersions | None = None
        #: Rejected messages with a row, by reason and sender; None until these messages have been
        #: counted.
        self._rejections: Counter[tuple[str, str]] | None = None
        #: The number of failures that this leader has recorded, by sender, and by whether the
        #: training was requested.
        self._failures: Counter[tuple[str, bool]] = Counter()
        #: Whether any message was rejected. None if the ledger was not searched for rejections yet.
        self._has_rejected: bool | None = None
        self._cache = CacheFiles(self.store)
        #: The files of the states whose updates are not recorded yet.
        self._new_states: dict[StateKey, str] = {}
        self._beside = ThreadPoolExecutor(1, "ledger")

    def lead(self, newer_than: int | None = None, epoch_above: int = 0) -> None:
        """Begin a new epoch, as in ``RunEntry``. After this call, the ledger can record changes."""
        super().lead(newer_than, epoch_above)
        self.store.discard_spilled()
        self._has_rejected = None
        experiment = self.experiment
        self._every_updates = experiment.evaluation.every_updates
        self._is_endless = experiment.experiment.is_endless
        self._has_user_strategy = self._cache.compares_values = not is_built_in(experiment)
        # A simulation continues only from its checkpoints, which call ``save_cache``. But users may
        # want to read the last state of their own strategy.
        self._cache_can_wait = self.meta.get("clock") == "virtual" and not self._has_user_strategy
        if keeps_older_versions(experiment):
            self._older = RollbackVersions(self, replicated=self._replica is not None)
        if experiment.aggregation.keep_updates:
            self._archive = Archive(self.folder, self.epoch, self.durable)

    # ---- records: each method makes one transaction, which is durable when the method returns

    def load(self) -> ResumeState:
        """Returns the state from which the run continues."""
        checkpoint = super().load()
        if not is_built_in(self.experiment):
            make_writable(checkpoint.state or {})
        # The whole state of a user's strategy may have entries that no cache file has yet.
        if is_built_in(self.experiment) or not self.meta.get("buffer_file"):
            self._cache.remember(checkpoint.state or {})
        return checkpoint

    @property
    def keeps_updates(self) -> bool:
        """Whether the run stores complete updates (``aggregation.keep_updates``)."""
        return self._archive is not None

    def keep_update(self, update_id: str, body: Buffer) -> None:
        """If the run stores complete updates (``aggregation.keep_updates``), store this update. The
        update's bytes are safe on disk before the ledger names them.
        """
        if self._archive is not None:
            self._archive.add(update_id, body)

    @property
    def is_replicated(self) -> bool:
        """Whether other hosts have a copy of this ledger."""
        return self._replica is not None

    def keep_state(self, key: StateKey, state: Tensors) -> None:
        """Write the state that came with an accepted update. It is recorded with this update."""
        version = self.latest_version()
        self._new_states[key] = self.store.write(f"state_{key[0]}", version, self.epoch, state)

    def state_files(self) -> dict[StateKey, str]:
        """As for a reader, but with the states of updates that are not recorded yet."""
        return super().state_files() | self._new_states

    def _state_file(self, key: StateKey) -> str | None:
        return self._new_states.get(key) or super()._state_file(key)

    def flush(self) -> None:
        """Write the updates that ``keep_update`` has received to their file."""
        if self._archive is not None:
            self._archive.flush()

    def make_version(
        self,
        made: MakeVersion,
        sizes: Mapping[str, int],
        elapsed_s: float,
        keep: int,
        states: Collection[StateKey] = (),
    ) -> None:
        """Record a version with its updates. Raises: StaleLeader, UserError.

        states: the clients' states that are still needed. All others are deleted.
        """
        self.check_there()
        # A user's strategy may begin a version with arrays in its buffer.
        others = (PREFIX,) if self._has_user_strategy else ("buffer/", PREFIX)
        kept = {k: a for k, a in made.state.items() if not k.startswith(others)}
        model = model_of(made.state)
        size = sum([array.nbytes for array in model.values()])
        sha256 = start_hashing(self._beside, partial(tensors_sha256, model), size)
        file = self.store.write("model", made.version, self.epoch, kept)
        can_wait = self._cache_can_wait
        entries = {} if can_wait else self._cache.write_new(made.state, made.version, self.epoch)
        places = self._sync_archive()
        with self._transaction():
            self._add_records(made.records, sizes, places)
            self._db.execute(
                "UPDATE updates SET disposition = 'counted', version = ?"
                " WHERE version IS NULL AND disposition = 'buffered'",  # uses the index on versions
                (made.version,),
            )
            self._db.execute("DELETE FROM waiting")
            updates = self.count("updates WHERE version = ?", made.version)
            self._db.execute(
                "INSERT INTO versions VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                (
                    made.version,
                    self.epoch,
                    made.closed_by,
                    updates,
                    sha256(),
                    file,
                    time.time(),
                    elapsed_s,
                ),
            )
            self._db.executemany(
                "UPDATE heard SET told_for = ? WHERE version = ?",
                [(made.version, version) for version in made.heard],
            )
            self._add_entries(entries)
            if can_wait and any(key.startswith(PREFIX) for key in made.state):
                self._set(**{HAS_CACHE: "1"})
            if self._has_user_strategy:
                self._forget_deleted_entries()
            delete_other_states(self._db, states)
            self._forget_buffer()
            self._set(turn=made.turn, elapsed_s=elapsed_s)
            if self._is_endless and (pruned := prune(self, self._db, made.version, keep)):
                self._set(pruned=pruned.model_dump_json())
                self._rejections = None
                self._failures.clear()
        awaited = awaited_files(self, self._every_updates)
        self.store.keep(self._needed_files(keep) | awaited, self.epoch)

    def save_buffer(self, saved: SaveBuffer, sizes: Mapping[str, int], elapsed_s: float) -> None:
        """Record a partial checkpoint of the open buffer. Raises: StaleLeader, UserError."""
        self.check_there()
        version = self.latest_version()
        before = self._buffer_files()
        sums = {k: a for k, a in saved.state.items() if saved.whole or k.startswith("buffer/")}
        entries = {}
        if not saved.whole:
            sums = {k: a for k, a in sums.items() if not has_own_file(k, a)}
            entries = self._cache.write_new(saved.state, version, self.epoch)
        file = self.store.write("buffer", version, self.epoch, sums) if sums else ""
        places = self._sync_archive()
        with self._transaction():
            self._add_records(saved.records, sizes, places)
            self._db.executemany(
                "INSERT OR IGNORE INTO waiting VALUES (?, ?)",
                [(update.update_id, encode(update)) for update in saved.waiting],
            )
            self._add_entries(entries)
            self._set(turn=saved.turn, elapsed_s=elapsed_s, buffer_file=file)
        for superseded in sorted(before - self._buffer_files()):
            self.store.discard(superseded)

    def save_cache(self, state: State) -> None:
        """Record the strategy's arrays for each client, as they were at the newest version. In
        ``state``, files replace large deltas. Raises: UserError if the disk is full.
        """
        before = {*self.cache_files()}
        closed = {key: array for key, array in state.items() if not key.startswith("buffer/")}
        try:
            entries = self._cache.write_new(closed, self.latest_version(), self.epoch)
            with self._transaction():
                self._add_entries(entries)
        except UserError:
            self._cache.remember({})  # no row names the files that were written
            raise
        state |= closed
        for superseded in sorted(before - {*self.cache_files()}):
            self.store.discard(superseded)

    def leave_formula(self, state: State) -> None:
        """Record that today's formula makes all further versions, from this state of the newest
        one. The next version deletes the files of the retired state.
        """
        version, stored = self.latest_version(), self.experiment
        kept = {k: a for k, a in state.items() if not k.startswith("buffer/")}
        sums = {k: a for k, a in state.items() if k not in kept and not has_own_file(k, a)}
        file = self.store.write("model", version, self.epoch, kept)
        buffer_file = self.store.write("buffer", version, self.epoch, sums) if sums else ""
        self._cache.remember({})
        entries = self._cache.write_new(state, version, self.epoch)
        with self._transaction():
            self._db.execute("UPDATE versions SET file = ? WHERE version = ?", (file, version))
            if (best := json.loads(self.meta.get("best", "[]")))[:1] == [version]:
                self._set(best=json.dumps([version, file, best[2]]))
            self._db.execute("DELETE FROM cache")
            self._add_entries(entries)
            earlier = formula_label(stored, self.meta)
            self._set(**{FIRST_FORMULA: earlier, FORMULA_SINCE: version + 1})
            text = without_retired(stored).model_dump_json(exclude_none=True)
            self._set(experiment=text, buffer_file=buffer_file)

    def record_rejection(
        self,
        message_sha256: str,
        message_id: str,
        reason: str,
        again: bool = False,
        sender: str = "",
        traffic: Traffic | None = None,
    ) -> None:
        """Record a rejected message.

        again: whether the broker has delivered this message before.
        sender: the user who sent the message, according to the broker; empty if the broker does
        not verify users.
        traffic: the message's bytes. These bytes count only once, even if the message is delivered
        again.
        """
        known = "SELECT 1 FROM rejections WHERE message_sha256 = ?"
        self._has_rejected = True
        with self._transaction():
            if not self.query(known, message_sha256):
                if self._rejections is None:
                    grouped = "SELECT reason, sender, COUNT(*) FROM rejections GROUP BY 1, 2"
                    rows = self.query(grouped)
                    self._rejections = Counter({(why, who): count for why, who, count in rows})
                if self._rejections[reason, sender] >= MAX_REJECTIONS:
                    message_sha256 = f"more:{reason}:{sender}"
                    message_id = ""
                else:
                    self._rejections[reason, sender] += 1
            self._db.execute(
                "INSERT INTO rejections (message_sha256, message_id, reason, times, at, sender)"
                " VALUES (?, ?, ?, 1, ?, ?) ON CONFLICT DO UPDATE SET times = times + ?",
                (message_sha256, message_id[:200], reason, time.time(), sender, int(not again)),
            )
            if traffic is not None and not again:
                self._add_traffic(reason, traffic)

    def reject_buffer(self, reason: str, sender: str) -> None:
        """Turn the saved updates of the open buffer into rejected messages."""
        files = self._buffer_files()
        buffered = "SELECT update_id, bytes_up, bytes_down FROM updates WHERE disposition = ?"
        self._has_rejected = True
        with self._transaction():
            for update_id, bytes_up, bytes_down in self.query(buffered, "buffered"):
                self._db.execute(
                    "INSERT OR IGNORE INTO rejections"
                    " (message_sha256, message_id, reason, times, at, sender)"
                    " VALUES (?, ?, ?, 1, ?, ?)",
                    (f"held:{update_id}", update_id, reason, time.time(), sender),
                )
                self._add_traffic(reason, Traffic(1, bytes_up, bytes_down))
            delete_buffered(self._db)
            self._forget_buffer()
        for file in sorted(files):
            self.store.discard(file)

    def record_unsaved_attribute(self, name: str) -> None:
        """Record that the user's strategy changes this attribute, which a resumed run lacks."""
        with self._transaction():
            self._set(unsaved_attribute=name)

    def record_departure(self, site: str) -> None:
        """Record that a site has withdrawn."""
        with self._transaction():
            self._note_departures({site})

    def record_new_data(self, new: RecordNewData) -> None:
        """Record that some data have changed. The best version so far is one of other data."""
        with self._transaction():
            self._set(editions=json.dumps(new.editions), compared_from=new.compared_from)
            if (best := self.best()) is not None and best[0] < new.compared_from:
                self._db.execute("DELETE FROM meta WHERE key = 'best'")

    def record_send_change(self, sites: Collection[str]) -> None:
        """Record the sites that seem to send the change of their weights."""
        with self._transaction():
            self._set(send_change=" ".join(sorted(sites)))

    def reason_rejected(self, message_id: str, message_sha256: Callable[[], str]) -> str | None:
        """If this message was rejected before, returns the reason; otherwise None. The message's
        hash is computed only if it is needed.
        """
        if self._has_rejected is None:  # only the leader records rejections
            self._has_rejected = bool(self.query("SELECT 1 FROM rejections LIMIT 1"))
        if not self._has_rejected:
            return None
        named = "SELECT 1 FROM rejections WHERE message_id = ? LIMIT 1"
        if not self.query(named, message_id[:200]):
            return None
        same = "SELECT reason FROM rejections WHERE message_sha256 = ?"
        return next((reason for (reason,) in self.query(same, message_sha256())), None)

    def record_failure(
        self, failure: ClientFailed, asked: bool = True, again: bool = False, sender: str = ""
    ) -> None:
        """Record a failed training. After ``MAX_ASKED`` or ``MAX_UNASKED`` failures of this
        sender, further failures are only counted.

        ``again`` and ``sender`` are the same as in ``record_rejection``.
        """
        row = (failure.update_id, failure.client, failure.worker, failure.reason, time.time())
        known = "SELECT 1 FROM failures WHERE assignment_id = ?"
        newer = "UPDATE failures SET reason = ? WHERE assignment_id = ?"
        last = "SELECT MAX(rowid) FROM failures WHERE client = ?"
        with self._transaction():
            if self.query(known, failure.update_id):
                if not again:  # a site has a new reason, such as a proposal that has just arrived
                    self._db.execute(newer, (failure.reason, failure.update_id))
                return
            ((before,),) = self.query(last, failure.client)
            most = MAX_ASKED if asked else MAX_UNASKED
            if before is None or self._failures[sender, asked] < most:
                self._failures[sender, asked] += 1
                self._db.execute(
                    "INSERT INTO failures (assignment_id, client, worker, reason, at)"
                    " VALUES (?, ?, ?, ?, ?)",
                    row,
                )
            else:
                more = "UPDATE failures SET times = times + ? WHERE rowid = ?"
                self._db.execute(more, (int(not again), before))

    def record_workers(self, stays: Collection[Stay], faults: Collection[Faults]) -> None:
        """Record when workers were present, and the failures that were their own."""
        with self._transaction():
            write_workers(self._db, stays, faults)

    def record_dropouts(self, assignments: Sequence[Assignment]) -> None:
        """Record turns whose updates did not arrive in time."""
        rows = [(a.assignment_id, a.client, time.time()) for a in assignments]
        with self._transaction():
            self._db.executemany("INSERT OR IGNORE INTO dropouts VALUES (?, ?, ?)", rows)

    def takes_evaluation(self, version: int, worker: str) -> bool:
        """Returns whether this worker may still evaluate the version. One worker could pretend to
        be many, so the number of evaluators of a version is limited.
        """
        others = "evaluations WHERE version = ? AND worker != ?"
        return self.count(others, version, worker) < MAX_EVALUATORS

    def record_announcement(self, evaluator: str, version: int) -> None:
        """Keep this version's weights until the evaluator's result arrives."""
        if (announced := with_announcement(self, evaluator, version)) is not None:
            with self._transaction():
                self._set(**{ANNOUNCED: announced})

    def record_failed_evaluation(self, version: int, reason: str) -> FailedEvaluations:
        """Record that an evaluator could not measure this version. Returns all such failures."""
        with self._transaction():
            times = FailedEvaluations.of(self).times + 1
            failed = FailedEvaluations(times=times, version=version, reason=reason)
            self._set(**{FAILED_EVALUATIONS: failed.model_dump_json()})
        return failed

    def record_evaluation(
        self, evaluation: Evaluation, elapsed_s: float, heard: bool = False
    ) -> None:
        """Record an evaluation of a version. ``heard``: whether the strategy will receive the
        evaluation's metrics.
        """
        yardstick = evaluation_set_name(evaluation.worker)
        with self._transaction():
            is_new_yardstick = newest_yardstick(self._db) not in ("", yardstick)
            if heard:
                self._db.execute(
                    "INSERT INTO heard VALUES (?, ?, NULL)",
                    (evaluation.version, json.dumps(evaluation.metrics)),
                )
            self._db.execute(
                "INSERT OR REPLACE INTO evaluations VALUES (?, ?, ?, ?, ?, ?)",
                (
                    evaluation.version,
                    evaluation.worker,
                    json.dumps(evaluation.metrics),
                    evaluation.examples,
                    evaluation.seconds,
                    elapsed_s,
                ),
            )
            if is_new_yardstick:
                self._db.execute("DELETE FROM meta WHERE key = 'best'")
                if yardstick == EVALUATOR:
                    delete_means(self._db)
            if (best := new_best(self, evaluation)) is not None:
                self._set(best=best)
            self._set(**{ANNOUNCED: without_announcement(self, evaluation)})

    def record_site_result(self, site: str, evaluation: Evaluation) -> None:
        """Record the metrics that a site has measured on its held-out examples."""
        with self._transaction():
            insert_result(self._db, site, evaluation)

    def record_duplicate(self, traffic: Traffic | None = None) -> None:
        """Count a message whose update was recorded before. ``traffic``: the size of the message,
        if the client itself has sent it again. None if the client has sent the message only once,
        and the broker has delivered it again.
        """
        with self._transaction():
            self._set(duplicates=int(self.meta.get("duplicates", 0)) + 1)
            if traffic is not None:
                self._add_traffic("duplicate", traffic)

    def record_lost(self, where: str, traffic: Traffic) -> None:
        """Record the traffic of a simulated turn that sent no update."""
        with self._transaction():
            self._add_traffic(where, traffic)

    def finish(
        self, status: str, detail: str, unused: Sequence[UpdateRecord], sizes: Mapping[str, int],
        elapsed_s: float, unfinished: Sequence[str] = (),
    ) -> None:  # fmt: skip
        """Record the end of the run. unused: the updates of the unfinished buffer. unfinished: the
        clients whose turns were still open.
        """
        if status == "finished" and self.latest_version() >= 0:  # no further evaluation counts
            self.check_lead()
            keep = self.experiment.aggregation.keep_versions
            self.store.keep(self._needed_files(keep), self.epoch)
        places = self._sync_archive()
        with self._transaction():
            self._add_records(unused, sizes, places)
            self._db.execute(
                "UPDATE updates SET disposition = 'unused' WHERE disposition = 'buffered'"
            )
            self._db.execute("DELETE FROM waiting")
            self._forget_buffer()
            self._set(status=status, detail=detail, elapsed_s=elapsed_s)
            self._set(unfinished=" ".join(unfinished))
        if self._leader_file is not None:
            self._leader_file.remove()

    def close(self) -> None:
        """Close all files. A second call does no harm."""
        if self._archive is not None:
            self._archive.close()
        self._beside.shutdown()
        super().close()

    # ---- inside

    def _needed_files(self, keep: int) -> set[str]:
        older = self._older.files(self.latest_version()) if self._older is not None else set()
        for version in {*self.versions_in_use()} if self._is_endless else ():
            rows = self.query("SELECT file FROM versions WHERE version = ?", version)
            older |= {file for (file,) in rows}
        return needed_files(self, keep, self.keeps_updates) | older

    def _add_entries(self, files: Mapping[str, str]) -> None:
        self._db.executemany("DELETE FROM cache WHERE entry = ?", [(row,) for row in files])
        written = [(row, file) for row, file in files.items() if file]
        self._db.executemany("INSERT INTO cache VALUES (?, ?)", written)

    def _forget_deleted_entries(self) -> None:
        stored = self.query("SELECT entry FROM cache")
        deleted = [(entry,) for (entry,) in stored if entry not in self._cache.entries]
        self._db.executemany("DELETE FROM cache WHERE entry = ?", deleted)

    def _buffer_files(self) -> set[str]:
        return {self.meta.get("buffer_file", ""), *self.open_entry_files()} - {""}

    def _forget_buffer(self) -> None:
        self._db.execute("DELETE FROM cache WHERE entry GLOB ?", (f"{OPEN}*",))
        self._set(buffer_file="")

    def _add_traffic(self, disposition: str, more: Traffic) -> None:
        self._db.execute(
            "INSERT INTO traffic VALUES (?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET"
            " messages = messages + excluded.messages, bytes_up = bytes_up + excluded.bytes_up,"
            " bytes_down = bytes_down + excluded.bytes_down",
            (self.latest_version(), disposition, more.messages, more.bytes_up, more.bytes_down),
        )

    def _sync_archive(self) -> dict[str, ArchiveLocation]:
        return {} if self._archive is None else self._archive.sync()

    def _add_records(
        self,
        records: Sequence[UpdateRecord],
        sizes: Mapping[str, int],
        places: Mapping[str, ArchiveLocation],
    ) -> None:
        position = self.count("updates WHERE version IS NULL AND disposition = 'buffered'")
        insert_records(self._db, records, position, sizes)
        insert_states(self._db, self._new_states)
        self._new_states = {}
        if self._archive is not None:
            self._db.executemany(
                "INSERT INTO kept VALUES (?, ?, ?, ?, ?)",
                [(record.update_id, *places[record.update_id]) for record in records],
            )
