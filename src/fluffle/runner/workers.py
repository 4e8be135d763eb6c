"""The workers and the evaluator of a run: threads of this process, or processes of their own."""

import logging
import os
import threading

from fluffle.aggregator.run_context import RunContext
from fluffle.base.cores import cores
from fluffle.base.signals import Process, start_process, stop_processes
from fluffle.broker import Broker, Closed, WorkerPort
from fluffle.plugins.registry import FOLDER
from fluffle.runner.placement import Placement
from fluffle.schemas import Plan, UserError
from fluffle.schemas.weights.client_states import STATES
from fluffle.worker.engines import onednn
from fluffle.worker.engines.interface import ENGINE
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.engines.runtime import configure
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.evaluator import EvaluatorService
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.slot_context import SlotContext
from fluffle.worker.services.slot_processes import SlotProcesses
from fluffle.worker.services.worker import WorkerService, make_thread

_log = logging.getLogger(__name__)

#: How long processes may take to stop before they are killed, in seconds.
LEAVE_S = 20.0
#: The aggregator stops a turn that kills its workers. This limit is for other causes.
_MAX_RESTARTS = 50


class WorkerThreads:
    """Runs one worker with ``slots`` slots and one evaluator as threads of this process."""

    def __init__(
        self,
        broker: Broker,
        slots: int,
        evaluates: bool,
        states: ClientStates,
        processes: int | None = None,
        delay_s: float = 0.0,
    ) -> None:
        """processes, delay_s: as in ``Placement``."""
        self._broker = broker
        self._slots = slots
        count = min(slots, processes or cores())
        self._processes = SlotProcesses(count, serves_evaluator=True, delay_s=delay_s)
        self._evaluates = evaluates
        self._states = states
        self._members: list[tuple[threading.Thread, WorkerService | EvaluatorService]] = []
        self._errors: list[BaseException] = []
        self._ports: list[WorkerPort] = []

    def start(self, run_id: str, epoch: int = 0) -> None:
        """Start the worker, and the evaluator for this run from this epoch on."""
        if self._slots:
            self._start_worker()
        if self._evaluates:
            port = self._broker.worker("evaluator", 0)
            self._ports.append(port)
            evaluator = EvaluatorService(
                port,
                "evaluator",
                run_id=run_id,
                first_epoch=epoch,
                states=self._states,
                beside_aggregator=True,
                make_trainer=self._processes.evaluators_trainer,
            )
            self._add(evaluator)

    def check(self) -> None:
        """Raises: UserError, or the error that ended a thread."""
        for error in self._errors:
            if not isinstance(error, Closed):
                raise error

    def stop(self) -> None:
        """Finish the trainings in progress."""
        for _, service in self._members:
            service.stop()
        for thread, _ in self._members:
            thread.join()
        for port in self._ports:  # otherwise they would look for a private node that has stopped
            port.close()
        self._processes.close()
        self._states.close()

    def _start_worker(self) -> None:
        configure(self._slots)
        port = self._broker.worker("worker-0", self._slots)
        self._ports.append(port)
        shared = SlotContext(
            worker_id="worker-0",
            port=port,
            shutdown=Shutdown(port, has_turns=True),
            states=self._states,
            simulate_devices=True,
        )
        self._add(
            WorkerService(shared, self._slots, processes=self._processes, beside_aggregator=True)
        )

    def _add(self, service: WorkerService | EvaluatorService) -> None:
        thread = make_thread(type(service).__name__, service.run, self._errors.append)
        self._members.append((thread, service))
        thread.start()


class WorkerProcesses:
    """Runs worker processes and an evaluator process, with their logs in the run folder."""

    def __init__(
        self,
        placement: Placement,
        evaluates: bool,
        run: RunContext,
        beside: WorkerThreads | None = None,
    ) -> None:
        """beside: threads of this process, which start and stop with the processes."""
        self._beside = beside
        self._url = placement.url
        self._code = str(run.code.resolve())
        self._engine = engine_for(Plan.of(run.experiment, "delta", code=run.code)).name
        states = str((run.folder / STATES).resolve())
        kept = ["--slots", str(placement.slots), "--simulate-devices"]
        names = [f"worker-{i}" for i in range(placement.workers)]
        self._commands = {name: ["worker", "--name", name, *kept] for name in names}
        if evaluates:
            self._commands["evaluator"] = ["evaluator", "--name", "evaluator"]
        for command in self._commands.values():
            command += ["--federation", placement.federation, "--state", states]
        self._logs = run.folder / "logs"
        self._processes: dict[str, Process] = {}
        self._restarts = 0

    def start(self, run_id: str, epoch: int = 0) -> None:
        """Start the processes. The evaluator ignores models of other runs and earlier epochs."""
        if "evaluator" in self._commands:
            self._commands["evaluator"] += ["--run", run_id, "--first-epoch", str(epoch)]
        self._logs.mkdir(parents=True, exist_ok=True)
        for name in self._commands:
            self._start_process(name)
        if self._beside is not None:
            self._beside.start(run_id, epoch)

    def _start_process(self, name: str) -> None:
        # Other users can read command lines, and the URL may contain a password.
        environment = {FOLDER: self._code, "FLUFFLE_BROKER": self._url, ENGINE: self._engine}
        environment |= onednn.for_workers()
        words = [*self._commands[name], "--parent", str(os.getpid())]
        self._processes[name] = start_process(
            "fluffle", words, self._logs / f"{name}.log", environment
        )

    def check(self) -> None:
        """Raises: UserError if a process has failed. A worker that has named a cause, such as its
        GPU, may end while another one works.
        """
        if self._beside is not None:
            self._beside.check()
        codes = {name: process.poll() for name, process in self._processes.items()}
        workers = [name for name in codes if name != "evaluator"]
        has_worker = any(not codes[name] for name in workers)
        for name, code in codes.items():
            if not code:
                continue
            if code < 0 and name in workers and self._restarts < _MAX_RESTARTS:
                self._restarts += 1
                _log.warning(f"{name} was ended by signal {-code}, and starts again.")
                self._start_process(name)
                continue
            ending = f"{name} has ended with code {code}. Read {self._logs / name}.log."
            if not (code == UserError.exit_code and name in workers and has_worker):
                raise UserError(f"{ending} The same command resumes the run.")
            del self._processes[name]
            _log.warning(f"{ending} The other workers go on.")

    def stop(self) -> None:
        """Finish the trainings in progress; kill processes that take too long."""
        stop_processes(self._processes.values(), LEAVE_S)
        if self._beside is not None:
            self._beside.stop()


#: The workers and the evaluator that a command has started for a run.
WorkerGroup = WorkerThreads | WorkerProcesses
