"""The worker service has slots, which receive turns, train, and send the answers. A fleet is a
worker for several runs.

One slot is one thread with one compiled trainer for all clients. The slot acks a turn only after
the broker has confirmed the answer. So if a worker dies, its turns return to the broker. Models are
kept as bytes and decoded when a turn starts. A worker that stops waits a short time for its last
confirms (``fluffle.worker.services.shutdown``). If threads cannot train at the same time, the slots
give their trainings to processes (``fluffle.worker.services.slot_processes``).
"""

import logging
import math
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from fluffle.base.cores import cores
from fluffle.base.memory import MemoryMeter, lack_of_memory, memory
from fluffle.broker import Closed, Envelope
from fluffle.schemas import Event, GlobalModel, RunStamp
from fluffle.schemas.messages import ModelNotice
from fluffle.schemas.wire.headers import EXAMPLES, MEMORY, NEXT_SIGN, TRAINED_ON
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.worker.engines.device_choice import device_in_use
from fluffle.worker.engines.gpu_faults import UnusableGpu
from fluffle.worker.services.model_receiver import iter_models
from fluffle.worker.services.shutdown import Service
from fluffle.worker.services.simulated_devices import describes_devices
from fluffle.worker.services.slot import Slot
from fluffle.worker.services.slot_context import SlotContext
from fluffle.worker.services.slot_processes import SlotProcesses

_log = logging.getLogger(__name__)

#: The least memory of a slot, in models: the weights that it trains, and its update.
_SLOT_COPIES = 2
#: A worker that stops looks at its trainings at this interval, in seconds.
_LOOK_S = 1.0
#: If even the main thread has stood still for so many seconds, the machine has slept.
_ASLEEP_S = 30.0


def make_thread(
    name: str, work: Callable[[], object], failed: Callable[[BaseException], object]
) -> threading.Thread:
    """Returns a thread that is not started yet. If ``work`` raises an error, ``failed`` gets it."""

    def run() -> None:
        try:
            work()
        except BaseException as error:
            failed(error)

    return threading.Thread(target=run, name=name, daemon=True)


@contextmanager
def _in_threads(
    work: Mapping[str, Callable[[], None]],
    stop: Callable[[], None],
    gives_up: Callable[[], bool] = lambda: False,
) -> Iterator[None]:
    """Inside this context, each of these functions runs in a thread of its own. If one fails,
    ``stop`` is called. The context ends when all functions have ended, and raises the first error.

    work: the functions, by the names of their threads.
    gives_up: asked while the context waits for them. If it returns True, the wait ends.
    """
    errors: list[BaseException] = []

    def failed(error: BaseException) -> None:
        errors.append(error)
        stop()

    threads = [make_thread(name, function, failed) for name, function in work.items()]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        for thread in threads:
            while thread.is_alive() and not gives_up():
                thread.join(_LOOK_S)
    if errors:
        raise errors[0]


class WorkerService(Service):
    """Trains clients in one thread for each slot, until the run ends or ``stop`` is called."""

    def __init__(
        self,
        shared: SlotContext,
        slots: int,
        *,
        processes: SlotProcesses | None = None,
        stay: bool = False,
        idle_bytes: float = math.inf,
        beside_aggregator: bool = False,
        on_model: Callable[[GlobalModel, int], None] = lambda model, size: None,
    ) -> None:
        """shared: the objects that all slots share.
        processes: in which the slots train. The caller closes them. Default: the worker's own, at
            most one for each core.
        stay: wait for the next run when a run ends.
        idle_bytes: a worker that then has more memory ends instead, and sets ``is_too_large``.
        beside_aggregator: whether both write into one log. Then only the aggregator says that this
            worker has joined or left.
        on_model: called with every model or notice, and the bytes received since the last one.
        """
        self.worker_id = shared.worker_id
        self._slots = slots
        self._memory, _ = memory()
        self._processes = processes or SlotProcesses(min(slots, cores()))
        self._owns_processes = processes is None
        self._stay = stay
        self._idle_bytes = idle_bytes
        self.is_too_large = False
        self._log_presence = _log.debug if beside_aggregator else _log.info
        self._on_model = on_model
        self._shutdown = shared.shutdown
        self._shared = replace(shared, take_received=self._take_received)
        self._news = self._shared.news
        self._reported_bytes = 0
        self._has_given_up = False
        #: The leader to whom this worker has said that it takes part.
        self._joined: RunStamp | None = None
        #: Whether it has told this leader that it stands by.
        self._stands_by = False
        #: The time by which this worker has promised its next heartbeat.
        self._heartbeat_at = math.inf
        self._announced_devices: set[str | None] = set()
        self._lock = threading.Lock()

    def run(self) -> None:
        """Work until the run ends or ``stop`` is called. Raises: UserError, Closed."""
        slots = {f"slot-{i}": self._slot for i in range(self._slots)}
        ending = closing(self._processes) if self._owns_processes else nullcontext()
        try:
            with ending, _in_threads(slots, self.stop, self._gives_up):
                try:
                    super().run()
                finally:
                    self.stop()
        except UnusableGpu:
            self._leave()
            self._shared.port.close()  # the broker takes the turns back, even if a fleet goes on
            raise
        self._leave()

    def _leave(self) -> None:
        if self._joined is not None:
            self._emit(self._joined, kind="left")
            self._joined = None

    def _gives_up(self) -> bool:
        """Returns whether the worker ends without its remaining trainings, because they hang.
        Meanwhile, the leader must not take it for missing.
        """
        if self._joined is not None:
            self._report_work(self._joined)
        if not self._has_given_up and (clients := self._shared.at_work.if_all_hang()):
            _log.warning(f"the worker stops without the training of client {', '.join(clients)}")
            self._has_given_up = True
            self._processes.abandon()
        return self._has_given_up

    def _watch_models(self) -> None:
        """Report to the aggregator, and return when this worker's run has ended."""
        awake_at = self._shared.threads.now()
        for arrived in iter_models(self._shared.port, self.worker_id, self._shutdown.told):
            before, awake_at = awake_at, self._shared.threads.now()
            if awake_at - before > _ASLEEP_S:
                self._shared.at_work.excuse_pause()
            if standby := self._shared.standby:
                standby.look(self._shared.at_work.if_all_hang)
            if self._joined is not None:
                self._report_work(self._joined)
            if arrived is None:
                continue
            (model, _), received = arrived
            self._news.refresh()
            self._on_model(model, received)
            size = model.size if isinstance(model, ModelNotice) else received
            if standby:
                standby.on_model(model, size)
            if not model.final and self._joined != model.run:
                self._join(model, self._joined)
                if lack := lack_of_memory(size, _SLOT_COPIES * self._slots, "WORKER_MEMORY"):
                    _log.warning("%s", lack)
                self._joined = model.run
            elif model.final and self._joined is not None:
                self._joined = model.run
                self._leave()
                outlook = "; waiting for the next" if self._stay else ""
                self._log_presence(f"run {model.run.run_id} is over{outlook}")
                if not self._stay:
                    return
                self._processes.close()
                self.is_too_large = MemoryMeter().read() > self._idle_bytes
                if self.is_too_large:
                    return

    def _join(self, model: GlobalModel, before: RunStamp | None) -> None:
        self._announced_devices.clear()
        self._stands_by = False
        self._emit(model.run, kind="joined", slots=self._slots)
        run_id = model.run.run_id
        slots = "1 slot" if self._slots == 1 else f"{self._slots} slots"
        self._log_presence(f"{self.worker_id} joined run {run_id} with {slots}")
        known = before is not None and before.run_id == model.run.run_id
        if known:
            self._shared.at_work.report_again()
            self._report_work(model.run)
        else:
            self._shared.at_work.forget_pauses()
        if not known and not self._shared.simulate_devices and describes_devices(model.plan):
            _log.info(
                f"run {model.run.run_id} describes simulated devices ([devices]), but this worker "
                "does not simulate them. The worker trains without the devices' delays, lost turns "
                "and false updates. To simulate devices, start the worker with --simulate-devices."
            )

    def _report_work(self, run: RunStamp) -> None:
        """Report to the aggregator which trainings take long, or that this worker is alive."""
        lack = self._shared.standby.shortage if self._shared.standby else None
        if lack and not self._stands_by:  # no failed turn may wait for this worker
            self._emit(run, kind="left", reason=lack.reason)
            self._announced_devices.clear()
        self._stands_by = bool(lack)
        if lack:
            return
        for device in {device_in_use(), *self._processes.devices} - self._announced_devices:
            self._emit(run, device, kind="joined", slots=self._slots)
        for long in self._shared.at_work.news(self._shared.port.progress()):
            if long is None:
                self._emit(run, kind="joined", slots=self._slots)
            else:
                client, pause = long
                self._emit(run, pause=pause, kind="training", client=client, slots=self._slots)
        if self._shared.threads.now() >= self._heartbeat_at:
            self._emit(run, kind="joined", slots=self._slots)

    def _emit(
        self,
        run: RunStamp,
        device: str | None = None,
        pause: PauseReport | None = None,
        **about: Any,
    ) -> None:
        device = device or device_in_use()
        self._announced_devices.add(device)
        event = Event(run=run, worker=self.worker_id, **about)
        progress = self._shared.port.progress()
        headers = progress.headers() if progress else {}
        headers[MEMORY] = self._memory
        if examples := self._shared.at_work.examples_of(event.client):
            headers[EXAMPLES] = examples
        if pause:
            headers |= pause.headers()
        # Only a long training begins the promises, so short ones still cost no events.
        is_at_work = pause is not None or self._heartbeat_at < math.inf
        self._heartbeat_at = math.inf
        if is_at_work and (seconds := self._shared.at_work.next_heartbeat_s()):
            headers[NEXT_SIGN] = seconds
            self._heartbeat_at = self._shared.threads.now() + seconds
        if device:
            headers[TRAINED_ON] = device
        self._shared.port.emit(Envelope.of(event, headers))

    # ---- one slot

    def _slot(self) -> None:
        try:
            Slot(self._shared, self._processes.trainer).run()
        except Closed:
            if not self._shutdown.told.is_set():
                raise Closed("the connection was closed") from None

    def _take_received(self) -> int:
        """Returns how many bytes of models arrived since the previous call."""
        with self._lock:
            received = self._shared.port.bytes_down - self._reported_bytes
            self._reported_bytes += received
        return received


class Fleet:
    """Runs one service for each federation at the same time, until all of them end or one fails.

    Each service has its own connections, mailbox and threads. The services share only the limit for
    clients that train at the same time (``fluffle.worker.services.turn_limiter``).
    """

    def __init__(self, services: Mapping[str, WorkerService]) -> None:
        """services: the service of each federation, by the federation's name."""
        self._services = services
        self._faults: list[UnusableGpu] = []

    def stop(self) -> None:
        """Stop all services after they have sent the results of the trainings in progress. Any
        thread may call this method.
        """
        for service in self._services.values():
            service.stop()

    def run(self) -> None:
        """Run all services. If one fails, stop the others, and then raise its error. If the
        GPU cannot train the task of one, the others go on. Raises: UserError, Closed.
        """
        work = {f"run-{name}": partial(self._run, name) for name in self._services}
        with _in_threads(work, self.stop):
            pass  # wait until all of them have ended
        if self._faults:
            raise self._faults[0]

    def _run(self, name: str) -> None:
        try:
            self._services[name].run()
        except UnusableGpu as fault:
            self._faults.append(fault)
            _log.warning("this worker leaves the federation %s: %s", name, fault)
        else:
            _log.info("the work for federation %s has ended", name)
