"""``fluffle run --hosts``: the workers are on other machines, and the evaluator is a thread."""

import secrets
from contextlib import ExitStack

from fluffle.aggregator.ledger.experiment_and_environment import first_start
from fluffle.aggregator.ledger.provenance import named_classes
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.strategies.base import default_algorithm
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.broker import Broker
from fluffle.broker.admin.permissions import pool_worker_rights
from fluffle.broker.admin.restarted_server import kept_running
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from fluffle.hosts.group import Hosts
from fluffle.hosts.job import WORKER, check_states_travel, job_for
from fluffle.hosts.preflight import HostRequirements
from fluffle.hosts.tunnel import Tunnel
from fluffle.monitor.terminal_display import Display
from fluffle.results.model_loading import last_stage
from fluffle.results.run_folders import NODE
from fluffle.runner.placement import Placement, private_node
from fluffle.runner.workers import WorkerThreads
from fluffle.schemas import Experiment, Plan

#: The hosts' user on the private node.
_USER = "worker"


class HostWorkers:
    """The workers on a run's hosts, and the evaluator in this process."""

    def __init__(self, hosts: Hosts, evaluator: WorkerThreads) -> None:
        self._hosts = hosts
        self._evaluator = evaluator

    def start(self, run_id: str, epoch: int = 0) -> None:
        """Let the hosts take turns, and start the evaluator."""
        self._hosts.start()
        self._evaluator.start(run_id, epoch)

    def check(self) -> None:
        """Raises: UserError if no host can train, or the error that ended the evaluator."""
        self._evaluator.check()
        self._hosts.check()

    def stop(self) -> None:
        """End the workers and the evaluator."""
        self._hosts.stop()
        self._evaluator.stop()


def connect_hosts(
    run: RunContext, placement: Placement, display: Display, stack: ExitStack
) -> tuple[Broker, str, Hosts]:
    """Start a private node, and prepare the hosts meanwhile. Returns the broker, its URL and the
    hosts. ``stack`` stops them.

    Returns only when a host is ready, because the run's deadlines must not count an installation.
    """
    # The run's own helper has no key yet, but any key shows that updates are masked.
    asks = default_algorithm(make_strategy(run.experiment, run.code))
    check_states_travel(Plan.of(run.experiment, "delta", asks, helper_key="0" * 64))
    password = secrets.token_hex(24)
    rights = pool_worker_rights(Topology(placement.federation))
    node = private_node(run.experiment, run.folder / NODE, {_USER: (password, rights)})
    expected = HostRequirements(
        plan=_plan_of(run),
        description=run.description,
        earlier=last_stage(run.folder).data,
        started=first_start(run.folder),
        accepts_changes=run.accept_changes,
    )
    assert placement.hosts is not None
    classes = named_classes(run.experiment)
    options = ["--slots", str(placement.slots), "--federation", placement.federation]
    job = job_for(
        expected,
        Tunnel(node.url_with_login(_USER, password)),
        [*WORKER, *options, "--simulate-devices"],
        run.code if classes else None,
        placement.hosts,
        classes=classes,
        without=[run.folder],
    )
    hosts = Hosts(placement.hosts, job, run.folder / "logs", bill=(run.folder, placement.began_at))
    stack.callback(hosts.stop)
    needs_hosts = not _is_over(run)
    if needs_hosts:
        hosts.prepare()
    stack.enter_context(kept_running(node))
    if needs_hosts:
        hosts.wait_for_first(display.hosts)
    return RabbitMQBroker(node.url, placement.federation), node.url, hosts


def _plan_of(run: RunContext) -> Plan:
    """Returns the plan that the workers will get. Only the helper's key is not known yet."""
    is_earlier = run.description.read_as is not None
    strategy = make_strategy(run.experiment, run.code, is_earlier=is_earlier)
    return Plan.of(run.experiment, strategy.sends, default_algorithm(strategy), "0" * 64, run.code)


def _is_over(run: RunContext) -> bool:
    """Returns whether the folder has a finished run with the same limits."""
    meta = read_run_meta(run.folder)
    if meta.get("status") != "finished" or "experiment" not in meta:
        return False
    return Experiment.stored(meta["experiment"]).experiment == run.experiment.experiment
