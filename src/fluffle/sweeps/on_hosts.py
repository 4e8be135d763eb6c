"""``fluffle sweep --hosts``: each worker of a host does whole runs.

A run's folder travels as it does to the workers of a cluster, but through the host's tunnel.

After Ctrl-C, the sweep first fetches the checkpoints of its runs.
"""

import logging
import pickle
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.aggregator.ledger.provenance import named_classes
from fluffle.aggregator.run_context import RunContext
from fluffle.executors.processes import thread_variables
from fluffle.hosts.group import Hosts
from fluffle.hosts.hosts_file import HostsFile
from fluffle.hosts.job import HostJob, job_for
from fluffle.hosts.preflight import HostRequirements, requirements_for
from fluffle.runner.choose_engine import resolve_engine
from fluffle.schemas import Plan, UserError
from fluffle.sweeps import host_worker
from fluffle.sweeps.archives import pack_folder, unpack_folder
from fluffle.sweeps.backends import ended_future
from fluffle.sweeps.host_connections import HostConnections
from fluffle.sweeps.planned_run import PlannedRun
from fluffle.sweeps.run_execution import RunOutcome, only_warnings
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks.registry import given_data
from fluffle.worker.tasks.torch.settings import TorchSettings

_log = logging.getLogger(__name__)

_LOOK_S = 0.2
#: How long a sweep that stops waits for the checkpoints of its runs, in seconds.
_CHECKPOINTS_S = 60.0
_ENDED = "the sweep has ended"
_WORKER = ("-c", f"from {host_worker.__name__} import main; main()")


class HostsBackend:
    """Connects when the first run begins. The hosts then stay until ``stack`` closes, because a
    tuning, its repeats and the final models come one after the other.
    """

    def __init__(
        self,
        file: HostsFile,
        folder: Path,
        cells: Sequence[PlannedRun],
        jobs: int,
        accept_changes: bool,
        stack: ExitStack,
    ) -> None:
        """folder: the sweep's. cells: runs with all tasks and classes that the hosts will need.
        jobs: the number of workers for each GPU.
        """
        self._file = file
        self._folder = folder
        self._cells = cells
        self._jobs = jobs
        self._accept_changes = accept_changes
        self._stack = stack
        self._began_at = time.time()
        self._connections: HostConnections | None = None
        self._hosts: Hosts | None = None
        #: The folder of each run that has begun and not ended.
        self._away: dict[Future[RunOutcome], Path] = {}

    @property
    def places(self) -> int:
        """As ``Backend.places``. If no host is ready, one run waits for them."""
        return max(1, self._connections.places) if self._connections else 1

    def begin(self, run: RunContext) -> Future[RunOutcome]:
        """As ``Backend.begin``. Raises: UserError if the task cannot be given to hosts."""
        self._connections = self._connections or self._connect()
        try:
            folder = pack_folder(run.folder)
        except UserError as error:
            return ended_future(RunOutcome("failed", str(error)))
        data = given_data()
        request = host_worker.Request(
            run.experiment,
            str(run.folder),
            str(run.code.resolve()),
            None if data is None else str(data),
            run.accept_changes,
            run.is_shortened,
            TorchSettings.here(),
        )
        future = self._connections.submit(run.folder.name, pickle.dumps(request, 5), folder or b"")
        self._away[future] = run.folder
        future.add_done_callback(self._away.pop)
        return future

    def close(self) -> None:
        """If runs are still away, the sweep has stopped. Then fetch their checkpoints."""
        away = {future: place for future, place in self._away.copy().items() if not future.done()}
        if not away:
            return
        assert self._connections is not None
        assert self._hosts is not None
        _log.info("The hosts send their checkpoints. Press Ctrl-C again to end without them.")
        self._connections.close(UserError(_ENDED))
        self._hosts.leave()
        for future in wait(away, _CHECKPOINTS_S).done:
            outcome = None if future.exception() else future.result()
            if outcome is not None and outcome.folder and outcome.status != "failed":
                with explain_write_errors(away[future]):
                    unpack_folder(outcome.folder, away[future])

    def _connect(self) -> HostConnections:
        connections = HostConnections()
        ended = UserError(_ENDED)
        self._stack.callback(connections.close, ended)
        bill = self._folder, self._began_at
        job = self._job(connections)
        self._hosts = hosts = Hosts(self._file, job, self._folder / "logs", bill=bill)
        stopping = threading.Event()

        def watch() -> None:
            try:
                while not stopping.wait(_LOOK_S):
                    hosts.check()
                    connections.expect(hosts.absences())
            except BaseException as error:
                connections.close(error)

        def stop() -> None:
            connections.close(ended)  # first, so that no run counts as lost
            stopping.set()
            watcher.join()
            hosts.stop()

        hosts.start()
        connections.expect(hosts.absences())
        watcher = threading.Thread(target=watch, name="hosts", daemon=True)
        watcher.start()
        self._stack.callback(stop)
        return connections

    def _job(self, connections: HostConnections) -> HostJob:
        sources = [cell.resolved for cell in self._cells]
        classes = {name for source in sources for name in named_classes(source.experiment)}
        projects = {one.code.resolve() for one in sources if named_classes(one.experiment)}
        if len(projects) > 1:
            raise UserError(
                f"The runs in {self._folder} have their code in several folders, but --hosts "
                "copies one. Choose another --out."
            )
        project = next((one.code for one in sources if named_classes(one.experiment)), None)
        kinds: dict[object, PlannedRun] = {}
        for cell in self._cells:
            own = cell.resolved.experiment
            kinds.setdefault(
                (own.task.name, own.training.engine, bool(own.secure_aggregation)), cell
            )
        with only_warnings():
            first, *further = map(self._requirements, kinds.values())
        job = job_for(
            first.model_copy(update={"further": tuple(further)}),
            connections,
            _WORKER,
            project,
            self._file,
            classes=sorted(classes),
            without=[self._folder],
        )
        return replace(
            job,
            variables={**thread_variables(), **job.variables},
            workers_per_gpu=self._jobs,
            steady_s=0.0,  # a failed run may wait for a host, so it must come back soon
            tallies=connections.tallies,
            on_end=connections.on_end,
        )

    def _requirements(self, cell: PlannedRun) -> HostRequirements:
        code = cell.resolved.code.absolute()
        experiment, _ = resolve_engine(cell.resolved.experiment, self._folder / cell.folder, code)
        configure(1, experiment.training.engine)
        return requirements_for(Plan.of(experiment, "delta", code=code), code, self._accept_changes)
