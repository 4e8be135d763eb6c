"""The aggregator service waits until it can lead, opens the run, and leads the run to its end."""

import logging
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from dataclasses import replace

from fluffle.aggregator.coordinator.client_selector import Arrival, Selector
from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.disk_space import Disk, free_bytes, other_models
from fluffle.aggregator.leader import Leader
from fluffle.aggregator.ledger.client_rows import save_names
from fluffle.aggregator.ledger.corruption_checks import diagnose_damage
from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.aggregator.ledger.experiment_and_environment import write_record
from fluffle.aggregator.ledger.facts.epsilon import INITIAL_CAVEAT, noise_of
from fluffle.aggregator.ledger.facts.totals import Traffic
from fluffle.aggregator.ledger.folder_lock import leading
from fluffle.aggregator.ledger.provenance import stages_of, write_provenance
from fluffle.aggregator.ledger.rollback import check_can_hold, first_weights
from fluffle.aggregator.ledger.rollback_versions import max_older_versions
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.aggregator.ledger.weights_store import WEIGHTS, StaleLeader
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.observers.presence import Presence
from fluffle.aggregator.replication.replica import Replica
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.selections.registry import make_selection
from fluffle.aggregator.strategies.base import default_algorithm
from fluffle.aggregator.strategies.extras import is_built_in
from fluffle.aggregator.strategies.methods.balanced.earlier import retired_formula, state_after
from fluffle.aggregator.strategies.registry import find_user_strategy, make_strategy, with_privacy
from fluffle.base.logs import warn
from fluffle.base.memory import memory
from fluffle.base.sizes import MIB
from fluffle.base.threads import background_thread
from fluffle.broker import AggregatorPort, Closed, Envelope, LeadershipLost
from fluffle.schemas import GlobalModel, MayPass, Plan, RunStamp, UserError
from fluffle.schemas.earlier import is_legacy_record
from fluffle.schemas.messages import model_order
from fluffle.schemas.privacy_accounting import require_accounting
from fluffle.schemas.tables.aggregation import WHOLE_ROUNDS
from fluffle.schemas.tables.training import ENGINE_NAMES

_log = logging.getLogger(__name__)

#: A simulation keeps the clients' last and new updates in memory up to this size.
_REMEMBERED_BYTES = 2048 * MIB

#: At this interval, in seconds, the loop checks whether to stop.
_LOOK_UP_S = 0.5
#: How many seconds a stopping aggregator waits for a broker that accepts nothing.
_LEAVE_S = 10.0


class _StoppedWaiting(Exception):
    """The service was stopped while it waited for the ledger."""


class AggregatorService:
    """An aggregator that leads one run until the run is finished or the service is stopped."""

    def __init__(
        self,
        run: RunContext,
        port: AggregatorPort,
        *,
        arrival: Arrival | None = None,
        absent: Callable[[float], Collection[str]] | None = None,
        helper_key: str | None = None,
        replica: Replica | None = None,
        observers: Sequence[Observer] = (),
    ) -> None:
        """
        arrival: a function (client, now) that returns the next time at which a pooled client is
            available. If it is None, these times are unknown, and turns go to any client.
        helper_key: the public key of the secure-aggregation helper, if the run has its own helper.
        replica: copies the ledger to other hosts, or from the leading host to this host.
        observers: objects that are informed about this aggregator's work while it leads.
        """
        if run.experiment.training.engine == "auto":
            raise UserError(
                "training.engine = 'auto' works only with fluffle run, which starts the workers. "
                f"Set training.engine to {' or '.join(ENGINE_NAMES)}."
            )
        self.experiment = run.experiment
        self.folder = run.folder
        self._run = run
        self._port = port
        self._arrival = arrival
        self._absent = absent
        self._helper_key = helper_key
        self._replica = replica
        self._observers = observers
        self._stop = threading.Event()
        self._at_work = False
        #: Whether another aggregator led when this aggregator started.
        self._waited = False
        #: The run's epoch and status when this aggregator started.
        found = read_run_meta(run.folder)
        self._found = found.get("epoch"), found.get("status")
        self._leader: Leader | None = None
        self._folder_lock = ExitStack()
        #: If the run had ended before this aggregator could lead it: how the run ended.
        self._ended: str | None = None

    def stop(self) -> None:
        """Save the open buffer, then stop. Any thread or signal handler may call this method."""
        self._stop.set()
        if self._at_work:
            timer = threading.Timer(_LEAVE_S, self._give_up)
            timer.daemon = True
            timer.start()

    def _give_up(self) -> None:
        if self._at_work:
            self._port.close()

    def run(self) -> str:
        """Lead the run. Returns how the run ended: "finished", "failed", "aborted", or "stopped". A
        stopped run can be resumed.

        Raises: UserError (another leader took over, disk full, another experiment's folder, …).
        """
        self._at_work = True
        try:
            if not self._lead():
                return "stopped"
            self.begin()
            try:
                if self._leader is not None:
                    with background_thread(self._leader.status.report_outages, "outages"):
                        while self.outcome is None and not self._stop.is_set():
                            self.pump(_LOOK_UP_S)
                self.pause()
            finally:
                self.close()
        except (LeadershipLost, StaleLeader) as error:
            raise MayPass(
                f"Another aggregator now leads the run in {self.folder} ({error}), so this "
                "aggregator has stopped. Nothing is lost."
            ) from error
        except _StoppedWaiting as told:
            _log.warning(str(told))
        except Closed:
            if not self._stop.is_set():
                raise
            _log.warning(
                "Stopped before the broker had confirmed all messages. After a restart, the "
                "aggregator sends these messages again."
            )
        finally:
            self._at_work = False
        return self.outcome or "stopped"

    # ---- the steps of ``run``, for callers that call each step themselves

    @property
    def leader(self) -> Leader | None:
        """The leader; None until this aggregator leads."""
        return self._leader

    @property
    def coordinator(self) -> Coordinator | None:
        """The coordinator; None until this aggregator leads."""
        return self._leader.coordinator if self._leader else None

    @property
    def presence(self) -> Presence | None:
        """Knows which workers and sites are present. None until this aggregator leads."""
        return self._leader.presence if self._leader else None

    @property
    def elapsed_s(self) -> float:
        """The run's duration so far, by its own clock."""
        return self._leader.coordinator.elapsed_s(self._run.now()) if self._leader else 0.0

    @property
    def call_at(self) -> float:
        """The time of the coordinator's next timer."""
        return self._leader.call_at if self._leader else 0.0

    @property
    def outcome(self) -> str | None:
        """How the run ended; None during the run."""
        return self._leader.outcome if self._leader else self._ended

    def begin(self, restored: bool = False) -> None:
        """Start or resume the run. The connection to the broker must hold the leader's lock.

        restored: the caller gives the leader its state, and then calls ``Leader.resume``.
        """
        durable = self._run.clock == "real"
        if self._replica is not None:
            self._replica.lead()
        self._ledger = Ledger(self.folder, durable, self._wait_for_ledger, self._replica)
        try:
            with diagnose_damage(self.folder):
                self._start(restored)
        except BaseException:
            self.close()
            raise

    def pump(self, timeout_s: float) -> bool:
        """Carry out actions that are due, or handle one message. Returns False if no action was due
        and no message arrived in time.
        """
        if self._leader is None or self.outcome is not None:
            return False
        if self._replica is not None:
            self._replica.tend()
        return self._leader.pump(timeout_s)

    def pause(self) -> None:
        """Save the open buffer, so that a restart repeats no training."""
        if self._leader is not None and self.outcome is None:
            self._leader.pause()

    def record_lost(self, where: str, bytes_up: int, bytes_down: int) -> None:
        """Record the traffic of a turn that a simulated device lost."""
        if self._leader is not None and self.outcome is None:
            self._ledger.record_lost(where, Traffic(1, bytes_up, bytes_down))

    def record_announcement(self, evaluator: str, version: int) -> None:
        """Keep the weights of a version that a simulation begins to evaluate."""
        if self._leader is not None and self.outcome is None:
            self._ledger.record_announcement(evaluator, version)

    def flush(self) -> None:
        """Write what a simulation's checkpoint needs in the run's folder: the kept updates of the
        open buffer, and what a built-in strategy remembers of each client.
        """
        self._ledger.flush()
        if self.coordinator is not None and is_built_in(self.experiment):
            self._ledger.save_cache(self.coordinator.buffer.state)

    def close(self) -> None:
        """Close the ledger."""
        with self._folder_lock:
            if self._leader is not None:
                self._leader.leave()
            self._ledger.close()

    # ---- start

    def _lead(self) -> bool:
        while not self._stop.is_set():
            if self._port.lead(timeout_s=1.0):
                return True
            if self._replica is not None:
                self._replica.check()
            if self._port.outranked and not self._waited:
                _log.info(
                    "Another aggregator leads this federation. This aggregator waits to take over. "
                    "To run two experiments at the same time, give each experiment its own "
                    "--federation. Sites need an invitation to each federation (docs/organiser.md)."
                )
                self._waited = True
        return False

    def _wait_for_ledger(self) -> None:
        line = f"Another process uses the ledger in {self.folder}"
        if self._stop.is_set():
            raise _StoppedWaiting(
                f"{line}. This aggregator no longer waits for that process. Nothing is lost."
            )
        _log.warning(
            "%s. That process may be a suspended aggregator or, on a network file system, a "
            "reader. Waiting until it continues or ends.",
            line,
        )

    def _start(self, restored: bool) -> None:
        ledger = self._ledger
        experiment = self.experiment = ledger.as_begun(self.experiment)
        started = int(time.time() * 1000)
        if experiment.privacy is not None:
            require_accounting()  # before anything is trained
        if (experiment.privacy or experiment.dp_sgd) and self._run.initial is not None:
            _log.warning(f"privacy: {INITIAL_CAVEAT}")
        newest = self._port.latest_model()
        if ledger.durable:  # a simulation is no service, and its caller locks the folder
            self._lock_folder(newest)
        if self._waited and newest is not None:
            self._check_led(newest.model())
        run_id = self._run.new_run_id()
        clock = self._run.clock
        has_changes = ledger.check_continues(replace(self._run, experiment=experiment))
        if not ledger.open_run(experiment, run_id, started, clock, self._run.code):
            if has_changes:
                _log.warning("This run has finished, so its results are from before the change.")
            self._ended = ledger.meta["status"]
            return
        stands = ledger.meta["epoch"], ledger.meta["status"]
        if stands[1] in ("aborted", "failed") and stands != self._found:
            # The run ended while this aggregator waited. Only a person may decide to continue the
            # run, by starting an aggregator again.
            self._ended = stands[1]
            return
        if experiment.experiment.hold and ledger.latest_version() < 1:
            check_can_hold(self._run)
        initial = first_weights(self._run) if ledger.latest_version() < 0 else None
        stages = stages_of(self.folder, ledger.meta)
        with explain_write_errors(self.folder):
            write_provenance(self._run, stages, ledger.latest_version())
        self._leader = self._lead_run(newest)
        with explain_write_errors(self.folder):
            write_record(self.folder, experiment, self._run.data)
            save_names(self.folder, self._run.client_names)
        if not restored:
            self._leader.start(initial)

    def _lock_folder(self, newest: Envelope | None) -> None:
        """Raises: UserError if a leader of another federation or broker works in this folder."""
        with explain_write_errors(self.folder):
            is_alone = self._folder_lock.enter_context(leading(self.folder))
        if not (is_alone or self._succeeds_leader(newest)):
            raise UserError(
                f"{self.folder} is in use by another aggregator, which does not lead this "
                "federation on this broker. Stop it first, or choose another --out. A standby "
                "needs the leader's --broker and --federation."
            )

    def _succeeds_leader(self, newest: Envelope | None) -> bool:
        """Returns whether the folder's leader has lost the lead that this aggregator has now. One
        broker can have many addresses, so only its newest model shows this.
        """
        meta = self._ledger.meta
        stamp = RunStamp.of(newest.headers) if newest else None
        if stamp is not None and stamp.run_id == meta.get("run_id"):
            return self._waited or stamp.epoch >= int(meta["epoch"])
        # The broker may have lost the model, or the leader may have had none to publish.
        return self._waited and (stamp is None or self._ledger.latest_version() < 0)

    def _check_led(self, newest: GlobalModel | None) -> None:
        """Check that this aggregator, which has waited for the lead, may continue. If the previous
        leader's run has ended, this aggregator starts its own run.

        Raises: UserError if the previous leader's run has not ended and is not in this folder.
        """
        own = self._ledger.meta
        if newest is None or newest.final or newest.run.run_id == own.get("run_id"):
            return
        if newest.run.run_started < int(own.get("run_started", 0)):
            return  # our run is newer but has published nothing yet
        raise UserError(
            f"The last leader has not finished its run {newest.run.run_id}, and {self.folder} is "
            "not the folder of that run. To continue that run, start the aggregator that has its "
            "folder. To give up that run and begin a new one, start this aggregator again."
        )

    def _lead_run(self, newest: Envelope | None) -> Leader:
        ledger = self._ledger
        experiment = self.experiment
        run_id = ledger.meta["run_id"]
        self._begin_epoch(run_id, newest)
        run = RunStamp(
            run_id=run_id, run_started=int(ledger.meta["run_started"]), epoch=ledger.epoch
        )
        checkpoint = ledger.load()
        self._port.purge_assignments()
        meta = ledger.meta
        strategy = make_strategy(experiment, self._run.code, is_legacy_record(meta), self._disk())
        if checkpoint.state is not None and (formula := retired_formula(ledger.experiment)):
            ledger.leave_formula(state_after(checkpoint.state, strategy))
            checkpoint = ledger.load()
            _log.info(
                f"This run began with formula {formula} of balanced. From version "
                f"{checkpoint.version + 1} on, it has today's rule."
                + (" A whole round now makes one version." if formula < WHOLE_ROUNDS else "")
            )
        if (own := find_user_strategy(strategy)) is not None:
            own.tell_use()
        if attribute := meta.get("unsaved_attribute"):
            warn(
                _log,
                f"{attribute} has changed during the run, but begins again with its first value, "
                "because attributes are not saved. If versions depend on it, keep it in the "
                "strategy's state, under a name that begins with server/.",
            )
        strategy = with_privacy(strategy, experiment, *noise_of(ledger.meta))
        if Plan.of(experiment, strategy.sends, default_algorithm(strategy)).keeps_state:
            checkpoint.states = ledger.client_states()
        if experiment.samples_secretly:
            checkpoint.sampling_key = bytes.fromhex(ledger.meta["sampling_key"])
        if checkpoint.state is not None:
            buffered = (
                f" with {len(checkpoint.buffered)} updates in the open buffer"
                if checkpoint.buffered
                else ""
            )
            _log.info(f"resuming at version {checkpoint.version}{buffered}")
        selector = self._selector()
        if selector.learns:
            checkpoint.history = ledger.history()
        return Leader(
            Coordinator(
                experiment,
                strategy,
                run,
                checkpoint,
                selector=selector,
                helper_key=self._helper_key,
                code=self._run.code.absolute(),
                is_shortened=self._run.is_shortened,
                has_study=self._run.has_study,
            ),
            ledger,
            self._port,
            self._run,
            self._observers,
        )

    def _disk(self) -> Disk:
        is_simulation = self._run.clock == "virtual"
        return Disk(
            self.folder,
            free_bytes(self.folder),
            other_models(self.experiment, max_older_versions(self.experiment)),
            is_simulation=is_simulation,
            memory_bytes=min(_REMEMBERED_BYTES, memory()[1] // 4) if is_simulation else 0,
            is_replicated=self._replica is not None,
            weights_folder=self.folder / WEIGHTS,
        )

    def _selector(self) -> Selector:
        """Returns a new selector, which has received no versions yet."""
        experiment = self.experiment
        devices = self.experiment.devices
        if self._arrival is None and devices is not None and devices.effective("availability"):
            _log.info(
                "Under the real clock, unavailable clients also get turns. These turns wait until "
                "the client is available. With --clock virtual, only available clients get turns."
            )
        return Selector(
            experiment,
            make_selection(experiment, self._run.code),
            self._arrival,
            # The duration of a turn. Under the virtual clock, ``slot_s`` includes the client's
            # transfers.
            lambda record: record.slot_s if self._run.clock == "virtual" else record.train_s,
            self._absent,
        )

    def _begin_epoch(self, run_id: str, newest: Envelope | None) -> None:
        """Begin an epoch that is higher than all epochs on the broker, so that workers follow this
        leader.

        newest: the broker's newest model. Raises: UserError if the ledger does not have this
        model's version.
        """
        latest = self._ledger.latest_version()
        if newest is None and self.experiment.residents and latest >= 0:
            _log.warning(
                f"The broker has no model, so it cannot confirm that version {latest} is the run's "
                "newest. If sites have had newer versions, these are lost, and the sites report it."
            )
            # The sites may know a higher epoch than a restored ledger, and would ignore its models.
            self._ledger.lead(newer_than=int(time.time() * 1000))
        elif newest is None or newest.model() is None:
            self._ledger.lead()
        elif newest.headers.get("run_id") != run_id:
            self._ledger.lead(newer_than=int(newest.headers.get("run_started", 0)))
        else:
            _, epoch, version, _ = model_order(newest.headers)
            if version > max(0, latest):  # version 0 is requested before it is made
                raise UserError(
                    f"The broker has version {version} of run {run_id}, but the ledger in "
                    f"{self.folder} ends with version {latest}. The folder was probably restored "
                    "from an older copy. Restore the newest copy, or start a new run with another "
                    "--out. Nothing was changed."
                )
            self._ledger.lead(epoch_above=epoch)
