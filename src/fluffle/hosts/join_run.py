"""``fluffle worker --hosts``: lets hosts train for the runs of an aggregator elsewhere.

This process trains nothing. It learns the run's plan from the broker and reads the task's data, so
that it can give the hosts the same job as ``fluffle run --hosts`` does.
"""

import logging
import os
import threading
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from fluffle.broker import Broker, WorkerPort
from fluffle.hosts.group import Hosts
from fluffle.hosts.hosts_file import HostsFile
from fluffle.hosts.job import WORKER, HostJob, check_states_travel, job_for, path_to
from fluffle.hosts.preflight import requirements_for
from fluffle.hosts.tunnel import Tunnel
from fluffle.plugins.registry import FOLDER, default_code_folder
from fluffle.plugins.user_code import locate_class
from fluffle.schemas import Assignment, DecodeError, GlobalModel, Plan
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks import registry

_log = logging.getLogger(__name__)

_LOOK_S = 0.5
#: Within this time, in seconds, the broker has delivered a model that it has.
_MODEL_S = 2.0


@dataclass
class HostsService:
    """Keeps workers on the hosts until the run ends or ``stop`` is called."""

    file: HostsFile
    broker: Broker
    tunnel: Tunnel
    #: This process's name on the broker, and the options of the hosts' workers.
    name: str
    options: Sequence[str]
    logs: Path
    #: Whether to wait for the next run when a run ends.
    stays: bool = False
    accepts_changes: bool = False
    _stopped: threading.Event = field(default_factory=threading.Event)

    def stop(self) -> None:
        """Stop soon. Any thread may call this method."""
        self._stopped.set()

    def run(self) -> None:
        """Raises: UserError if no host can train."""
        with closing(self.broker.worker(self.name, 0)) as port:
            while found := self._next_run(port):
                run_id, plan = found
                _log.info(f"The hosts join run {run_id}. Their logs are in {self.logs}.")
                hosts = Hosts(self.file, self._job(plan), self.logs)
                try:
                    hosts.start()
                    has_ended = self._follow(run_id, port, hosts)
                finally:
                    hosts.stop()
                if has_ended and not self.stays:
                    return

    def _next_run(self, port: WorkerPort) -> tuple[str, Plan] | None:
        """Returns the id and plan of a run that has not ended; None after ``stop``."""
        if self._stopped.is_set():
            return None
        if (model := _newest(port, _MODEL_S)) and not model.final:
            return model.run.run_id, model.plan
        _log.info("Waiting for a run …")
        # Before version 0, only the first turn has the plan. It is not acked, so it returns.
        with closing(self.broker.worker(f"{self.name}-turn", 1)) as turns:
            while not self._stopped.is_set():
                if delivery := turns.receive_assignment(_LOOK_S):
                    with suppress(DecodeError):
                        turn = delivery.envelope.message()
                        if isinstance(turn, Assignment) and turn.plan is not None:
                            return turn.run.run_id, turn.plan
                if (model := _newest(port, 0)) and not model.final:
                    return model.run.run_id, model.plan
        return None

    def _follow(self, run_id: str, port: WorkerPort, hosts: Hosts) -> bool:
        """Returns whether the run has ended. False: another has replaced it, or after ``stop``."""
        while not self._stopped.wait(_LOOK_S):
            hosts.check()
            model = _newest(port, 0)
            if model is not None and model.final == (model.run.run_id == run_id):
                _log.info(f"run {run_id} is over")
                return model.final
        return False

    def _job(self, plan: Plan) -> HostJob:
        check_states_travel(plan)
        configure(1, plan.training.engine)
        registry.unload_tasks()  # the project may have been edited since the last run
        options = [*WORKER, *self.options]
        project = default_code_folder() if FOLDER in os.environ else None
        if (chosen := registry.get_local_task().task) is not None:
            file, kind = locate_class(chosen, Path())
            project = file.parent
            options += ["--task", f"{os.path.join(path_to(project), file.name)}:{kind}"]
        expected = requirements_for(plan, project, self.accepts_changes)
        return job_for(expected, self.tunnel, options, project, self.file)


def _newest(port: WorkerPort, timeout_s: float) -> GlobalModel | None:
    envelope = port.wait_notice(None, timeout_s)
    return None if envelope is None else envelope.model()
