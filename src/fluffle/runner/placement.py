"""Says where clients train during a run: on which broker, and in how many processes and threads."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluffle.base.cores import cores
from fluffle.schemas import Experiment, Plan, UserError

if TYPE_CHECKING:
    from fluffle.aggregator.run_context import RunContext
    from fluffle.broker import Broker
    from fluffle.broker.admin.permissions import Rights
    from fluffle.broker.admin.private_server import Node
    from fluffle.executors.interface import RemoteExecutor
    from fluffle.hosts.hosts_file import HostsFile

_log = logging.getLogger(__name__)

CLOCKS = ("real", "virtual")


@dataclass(frozen=True)
class Placement:
    """Where a run takes place: its broker, and the workers that the command starts."""

    #: "embedded" (in this process), "local" (a private RabbitMQ node) or a broker's URL.
    url: str = "embedded"
    federation: str = "fluffle"
    connect_timeout_s: float = 30.0
    #: The number of worker processes. 0: threads in this process.
    workers: int = 0
    #: How many clients each worker trains at the same time. 0: the number of cores decides.
    slots: int = 0
    #: A Dask scheduler's address, client or cluster, whose workers train under the virtual clock.
    cluster: Any = None
    #: Whether this process evaluates although there are worker processes, as a Flower app needs.
    evaluates_here: bool = False
    #: The most processes in which the slots of this process train under the real clock. Only some
    #: engines need processes. None: one for each core.
    processes: int | None = None
    #: For how many seconds this process trains alone before it starts processes for its slots.
    delay_s: float = 0.0
    #: The file with the machines that train instead of this one, over SSH.
    hosts: HostsFile | None = None
    #: When the command with these hosts began, in seconds since 1970.
    began_at: float = 0.0

    def on_hosts(self, file: str | Path | None) -> Placement:
        """Returns this placement with the hosts in this file, if there is one."""
        if file is None:
            return self
        from fluffle.hosts.hosts_file import HostsFile

        hosts = HostsFile(file)
        url = "local" if self.url == "embedded" else self.url
        # A host has a worker for each GPU, and this machine's cores say nothing about it.
        return replace(self, url=url, slots=self.slots or 1, hosts=hosts, began_at=time.time())

    def check(self, experiment: Experiment, clock: str) -> None:
        """Raises: UserError if the experiment cannot run with this broker, workers and clock."""
        if clock not in CLOCKS:
            raise UserError(f"--clock {clock}: choose real or virtual")
        if self.hosts:
            self._check_hosts(experiment, clock)
        if clock == "virtual" and self.url != "embedded":
            raise UserError("--clock virtual needs no broker. Remove --broker.")
        if self.cluster is not None and clock != "virtual":
            raise UserError("--cluster works only for simulations. Add --clock virtual.")
        if self.cluster is not None and (self.workers or self.slots):
            raise UserError(
                "With --cluster, each of the cluster's workers trains one client at a time. Remove "
                "--workers and --slots."
            )
        if experiment.residents and (clock == "virtual" or self.url in ("embedded", "local")):
            raise UserError(
                "The sites in participation.residents run in their own processes and need a shared "
                "RabbitMQ broker. Add --broker amqp://… and use the real clock. To simulate the "
                "sites instead, remove this key and set task.clients."
            )
        if experiment.identity == "broker" and self.url == "embedded":
            raise UserError(
                "participation.identity = 'broker' needs a broker with users. Add --broker "
                "amqp://…, or remove the key."
            )
        if clock == "real" and self.url == "embedded" and self.workers:
            raise UserError(
                "Worker processes need a shared broker. Add --broker local or --clock virtual, or "
                "use --slots instead of --workers."
            )

    def _check_hosts(self, experiment: Experiment, clock: str) -> None:
        from fluffle.broker.admin.private_server import find_server
        from fluffle.hosts.ssh import check_installed

        if clock == "virtual" or self.cluster is not None:
            raise UserError(
                "--hosts trains under the real clock, without Dask. Remove --hosts, or remove "
                "--clock virtual and --cluster."
            )
        if self.workers:
            raise UserError("--hosts starts a worker for each GPU of a host. Remove --workers.")
        if experiment.residents or experiment.identity == "broker":
            raise UserError(
                "--hosts trains simulated clients, but this experiment is for sites. Remove "
                "--hosts, or participation.residents and participation.identity."
            )
        if self.url != "local":
            raise UserError(
                "Hosts must not get the aggregator's user of your broker. Remove --broker, or "
                "start fluffle aggregator, and fluffle worker --hosts with a worker's user."
            )
        check_installed()
        find_server()

    def with_slots(self, experiment: Experiment, clock: str) -> Placement:
        """Returns this placement with the run's number of slots: the user's choice, or else as many
        as there are cores, but never more than the clients can use.
        """
        slots = self.slots or max(1, cores() // max(1, self.workers))
        if clock == "virtual" and self.workers:
            slots = self.workers * (self.slots or 1)  # each is a process
        # Some clients still train after their deadline, so up to 2 * concurrency clients can train.
        slots = min(slots, max(1, 2 * experiment.concurrency))
        if clock == "real":  # JAX trains ``lanes`` clients in one step; each needs a slot
            slots = max(slots, experiment.training.lanes or 1)
        return replace(self, slots=slots)

    def at_once(self, experiment: Experiment, clock: str) -> int:
        """Returns how many clients can train at the same time. Other workers can join the run on a
        shared broker, so there the slots are no limit.
        """
        if clock == "virtual" or self.hosts or self.url not in ("embedded", "local"):
            return experiment.in_flight
        return min(experiment.in_flight, self.slots * max(1, self.workers))

    def remote_executor(self, run: RunContext) -> RemoteExecutor | None:
        """Returns the executor of a simulation's trainings; None if threads of this process do
        them.
        """
        from fluffle.worker.engines.registry import engine_for

        plan = Plan.of(run.experiment, "delta", code=run.code)
        needs_processes = self.slots > 1 and engine_for(plan).needs_own_process
        if not (self.workers or needs_processes or self.cluster is not None):
            return None
        from fluffle.simulation.remote_slots import make_run_executor
        from fluffle.worker.services.slot_processes import warn_no_processes

        try:
            executor = make_run_executor(run, self.slots, self.cluster)
        except UserError as error:
            if self.workers or self.cluster is not None:
                raise
            warn_no_processes(error)
            return None
        executor.delay_s = self.delay_s
        return executor

    def connect(self, experiment: Experiment, node: Path, stack: ExitStack) -> tuple[Broker, str]:
        """Returns the broker and its URL ("" if embedded).

        For ``local``, starts a private node in the folder ``node``, which is inside the run folder.
        ``stack`` stops this node.
        """
        if self.url == "embedded":
            from fluffle.broker.embedded import EmbeddedBroker

            return EmbeddedBroker(), ""
        from fluffle.broker.rabbitmq.broker import RabbitMQBroker

        url = self.url
        if url == "local":
            from fluffle.broker.admin.restarted_server import kept_running

            url = stack.enter_context(kept_running(private_node(experiment, node))).url
        return RabbitMQBroker(url, self.federation, connect_timeout_s=self.connect_timeout_s), url


def private_node(
    experiment: Experiment, folder: Path, users: Mapping[str, tuple[str, Rights]] | None = None
) -> Node:
    """Returns the run's own server, which the caller starts. users: as for ``Node``."""
    from fluffle.aggregator.ledger.disk import write_error
    from fluffle.broker.admin import consumer_timeout
    from fluffle.broker.admin.private_server import Node

    _log.info("Starting a private RabbitMQ node …")
    timeout = consumer_timeout.timeout_setting_ms(consumer_timeout.required_timeout_s(experiment))
    try:
        return Node(folder, settings={"consumer_timeout": timeout}, users=users)
    except OSError as error:
        raise write_error(folder.parent, error) from error
