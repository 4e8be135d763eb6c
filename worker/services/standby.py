"""Lets a worker stand by while its machine has no room for it (``machine_capacity``).

    idle ── first turn of a run ──┬── room ──> takes turns, and renews its claim
                                  │               ^ room, for example because a worker has left
                                  └── no room ──> passes the turn, and stands by

A worker on standby stays connected, but loads neither the task nor its framework. Workers know each
other through their claims in the state folder, so containers must share this folder.
"""

import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from fluffle.base.cores import core_numbers
from fluffle.base.memory import MemoryMeter, memory, memory_limits
from fluffle.base.sizes import GB
from fluffle.broker import WorkerPort
from fluffle.schemas import Assignment, GlobalModel, Plan
from fluffle.worker.datasets.cache import state_folder
from fluffle.worker.engines.device_choice import CPU, device_in_use
from fluffle.worker.engines.gpu_discovery import gpus
from fluffle.worker.engines.process_records import ProcessRecords
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.services.machine_capacity import Claim, Shortage, shortage
from fluffle.worker.services.simulated_devices import describes_devices
from fluffle.worker.tasks.registry import DATA, given_data, load_task, local_task
from fluffle.worker.training.interface import LocalTrainer

_log = logging.getLogger(__name__)

#: A worker expects these multiples of its memory: when it has built the model, and when it has
#: trained. Activations can be far larger than the model, and later trainings need a little more.
_BEFORE_TRAINING = 10
_AFTER_TRAINING = 1.25
#: A long first turn is measured when its memory has not grown by this factor for so many seconds.
_GROWTH = 1.05
_STEADY_S = 30.0
#: The interval at which a worker renews its claim or looks for room, in seconds.
_LOOK_S = 1.0
#: A turn waits so long for a certain answer, in seconds, because a small task soon gives one.
_PATIENCE_S = 1.5
_LOCK_S = 30.0


class Standby:
    """All slots of a worker share one object. Thread-safe."""

    def __init__(self, records: ProcessRecords, port: WorkerPort, slots: int) -> None:
        self._records = records
        self._port = port
        self._slots = slots
        self._lock = threading.Lock()
        #: The run of the newest model, and the size of this model.
        self._sizes: dict[str, int] = {}
        self._look_at = 0.0
        #: Why this worker stands by; None if it does not.
        self.shortage: Shortage | None = None
        self._begin("")

    def _begin(self, run: str) -> None:
        self._run = run
        gpu = next((gpu.identity for gpu in gpus().visible), "")
        self._claim = Claim(cores=core_numbers(), working_slots=self._slots, gpu=gpu)
        self._others: list[Claim] = []
        self._meter = MemoryMeter()
        self._has_said = self._only_fails = False
        self._has_trained = False
        #: When the memory counts as measured, unless it grows beyond these bytes.
        self._steady_at = math.inf
        self._steady_bytes = 0
        self._stand_by(None)

    @property
    def has_claim(self) -> bool:
        """Whether this worker takes the turns of a run that has not ended."""
        return bool(self._claim.run)

    def admits(self, turn: Assignment, stop: threading.Event) -> bool:
        """Returns whether this worker may train the turn. If not, it gets no further ones."""
        until = time.monotonic() + _PATIENCE_S
        while True:
            with self._lock:
                if turn.run.run_id != self._run:
                    self._begin(turn.run.run_id)
                lack = None if self._claim.run else self._try_claim(turn.kind == "initialise")
                if lack is None or lack.is_certain or time.monotonic() > until or stop.is_set():
                    self._stand_by(lack)
                    if lack is None:
                        self._steady_at = min(self._steady_at, time.monotonic() + _STEADY_S)
                    return lack is None
            stop.wait(_PATIENCE_S / 10)

    def on_model(self, model: GlobalModel, size: int) -> None:
        """Call this for each model, with its size in bytes."""
        with self._lock:
            self._sizes = {model.run.run_id: size}
            is_own = model.run.run_id == self._run
            if (is_own and model.final) or (self.shortage and not is_own):
                self._begin("")
                self._write()

    def look(self, hangs: Callable[[], object]) -> None:
        """Call this often. hangs: returns whether all of this worker's trainings hang."""
        if time.monotonic() < self._look_at:
            return
        self._look_at = time.monotonic() + _LOOK_S
        with self._lock:
            if self.shortage:
                self._stand_by(self._try_claim())
            elif self._claim.run:
                self._claim.working_slots = 0 if self._only_fails or hangs() else self._slots
                self._write()

    def load(
        self, make_trainer: Callable[[Plan], LocalTrainer], simulates: bool, plan: Plan
    ) -> LocalTrainer:
        """Returns a slot's trainer. If another worker has tried the task, this one does not.

        simulates: whether this worker waits for the plan's devices.
        """
        places = local_task(plan.task.name), given_data(), os.environ.get(DATA), Path.cwd()
        # On a GPU, the trial also finds out whether the model fits.
        if not self._claim.gpu and any(other.tried == repr(places) for other in self._others):
            engine_for(plan).skip_trial(load_task(plan))
        trainer = make_trainer(plan)
        waits = any(plan.pause_s) or (simulates and describes_devices(plan))
        with self._lock:
            if device := device_in_use():
                self._claim.tried = repr(places)
            self._claim.is_cpu_bound = device == CPU and not waits
            self._estimate()
        return trainer

    def answered(self, has_trained: bool) -> None:
        """Call this after each update or failure."""
        with self._lock:
            if self._has_trained:
                return
            self._has_trained, self._only_fails = has_trained, not has_trained
            self._claim.is_measured |= has_trained
            self._estimate()

    # ---- with the lock

    def _try_claim(self, is_needed: bool = False) -> Shortage | None:
        """is_needed: the turn makes version 0, and cannot be passed."""
        with self._records.locked() as records:
            self._others = [Claim(**record) for record in records if record.get("run") == self._run]
            limits = memory_limits()
            self._claim.limits = [limit.name for limit in limits]
            self._measure()
            lack = shortage(self._claim, self._others, limits, self._sizes.get(self._run))
            if lack and not is_needed:
                return lack
            self._claim.run = self._run
            self._write()
        if self._others:
            # If the memory runs out after all, Linux should end a worker that the run can spare.
            with suppress(OSError):
                Path("/proc/self/oom_score_adj").write_text("1000")
        return None

    def _stand_by(self, lack: Shortage | None) -> None:
        if bool(lack) != bool(self.shortage):
            self._port.pause_turns(bool(lack))
            if self._has_said and not lack:
                _log.info("This worker now has room, and takes turns.")
        self.shortage = lack
        if lack and lack.is_certain and not self._has_said:
            self._has_said = True
            _log.info(f"This worker stands by until another one leaves, because {lack.reason}.")

    def _estimate(self) -> None:
        self._claim.needs = self._claim.needs or _BEFORE_TRAINING * self._meter.read()
        self._write()

    def _measure(self) -> None:
        claim = self._claim
        claim.at, claim.used = time.monotonic(), self._meter.read()
        if self._steady_at < math.inf and self._meter.peak > _GROWTH * self._steady_bytes:
            self._steady_at, self._steady_bytes = claim.at + _STEADY_S, self._meter.peak
        claim.is_measured |= claim.at > self._steady_at
        if claim.is_measured:
            claim.needs = int(_AFTER_TRAINING * self._meter.peak)

    def _write(self) -> None:
        self._measure()
        self._records.write(self._claim.model_dump())


def machine_folder() -> Path:
    """Returns the folder for what holds until this machine restarts."""
    try:  # containers have their own host names, and machines may share a home folder
        machine = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        machine = socket.gethostname()
    return state_folder() / "machines" / machine


def machine_records() -> ProcessRecords:
    """Returns a new record among those of this machine's workers."""
    return ProcessRecords(
        machine_folder(),
        _LOCK_S,
        lambda why: _log.debug(f"This worker assumes that it is the only one here, because {why}"),
    )


def may_import_ahead(records: ProcessRecords) -> bool:
    """Returns whether a worker that starts may import its framework before it has a turn. One
    worker for each GB may, so that idle workers take at most about a quarter of the memory.
    """
    with records.locked() as others:
        records.write({})
    total, _ = memory()
    return len(others) < total / GB
