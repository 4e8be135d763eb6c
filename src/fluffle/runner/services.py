"""``fluffle run``: an aggregator, workers and an evaluator with one broker, until the run ends."""

from __future__ import annotations

import logging
import os
import shutil
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fluffle.aggregator.ledger.disk import is_disk_error, write_error
from fluffle.aggregator.ledger.experiment_and_environment import record_device, record_inputs
from fluffle.aggregator.ledger.summary import stored_summary, with_result
from fluffle.aggregator.ledger.task_files import record_task_files
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.base.input_files import take_task_files
from fluffle.base.signals import stop_on_signal
from fluffle.config.device_files import check_table_sizes
from fluffle.helper.service import check_helper_key, own_helper, serve_in_thread
from fluffle.monitor.terminal_display import Display
from fluffle.monitor.tracking import Tracker, tracked
from fluffle.plugins.registry import FOLDER, preserve_env_var
from fluffle.results.client_results import save_client_results
from fluffle.results.export import save_models
from fluffle.results.result_measurement import measure_result
from fluffle.results.run_folders import NODE, locked, read_summary, save_summary
from fluffle.runner.peak_memory import MemoryWatch
from fluffle.runner.placement import Placement
from fluffle.runner.workers import WorkerGroup, WorkerProcesses, WorkerThreads
from fluffle.schemas.weights.client_states import STATES
from fluffle.worker.engines.device_choice import device_in_use, use_device
from fluffle.worker.services.client_state_store import MEMORY_BYTES, ClientStates
from fluffle.worker.services.worker import make_thread

if TYPE_CHECKING:
    from fluffle.runner.on_hosts import HostWorkers
    from fluffle.simulation.virtual_run import VirtualRun
    from fluffle.worker.engines.trainer_reuse import TrainerPool

_log = logging.getLogger(__name__)

_REFRESH_S = 0.2
#: How often to check whether the aggregator leads, in seconds. The workers wait for this.
_LEADS_SOON_S = 0.05


def run_here(
    run: RunContext,
    display: Display,
    placement: Placement,
    trackers: Sequence[Tracker] = (),
    shared: TrainerPool | None = None,
) -> dict[str, Any]:
    """Start or resume a run together with its workers. Returns the summary.

    shared: trainers that a sweep's runs in this process share. These runs save no Keras files.
    """
    from fluffle.simulation.restart import reconcile_stopped_runs

    folder = run.folder
    virtual = None
    use_device(None)  # an earlier run in this process may have had another kind of task
    with ExitStack() as stack:
        memory = MemoryWatch()
        stack.callback(memory.close)
        if placement.url in ("embedded", "local"):
            stack.enter_context(locked(folder))  # with other brokers, the leader lock does this
        if run.clock == "virtual":
            if shared is not None:
                stack.callback(shared.end)
            virtual = _simulated(run, placement, shared, stack)
            service = virtual.service
            group = None
        else:
            service, group = _with_workers(run, placement, display, stack)
        take_task_files()  # those of a run that has failed
        started = time.perf_counter()
        try:
            with tracked(service, trackers):
                _drive(virtual or service, service, display, group)
        except OSError as error:  # from files other than the ledger, which reports its own errors
            if not is_disk_error(error):
                raise
            raise write_error(folder, error) from error
        wall_s = time.perf_counter() - started
        for device in virtual.devices if virtual else ():
            record_device(folder, device)
        with suppress(OSError):  # a client's file may be opened only when it trains
            record_inputs(folder)
            record_task_files(folder, run.data or run.code)
        summary = read_summary(folder, memory.peak_mb)
    del group  # its trainers would keep their models while the files are saved
    if summary["status"] == "finished":
        if service.coordinator is None and shared is None:
            _log.info(f"The run in {folder} had already finished, so nothing was trained.")
        if virtual is not None:
            reconcile_stopped_runs(folder)
        if shared is None:
            save_models(folder, run.code)
        save_client_results(folder, run.code, unasked=shared is None)
        measure_result(folder, run.code)
        summary = with_result(summary, folder)
        shutil.rmtree(folder / NODE, ignore_errors=True)  # only needed to resume
        summary["peak_rss_mb"] = memory.peak_mb
    if virtual is None:
        return summary
    if not virtual.busy_s and (kept := stored_summary(folder)):
        return kept  # the run had already finished
    summary["virtual_s"] = summary["wall_s"]
    train_fraction = virtual.busy_s / (wall_s * virtual.slots)
    return save_summary(folder, summary, virtual.earlier_s + wall_s, train_fraction)


def _with_workers(
    run: RunContext, placement: Placement, display: Display, stack: ExitStack
) -> tuple[AggregatorService, WorkerGroup | HostWorkers]:
    """Returns the aggregator's service and its workers. ``stack`` closes what they used."""
    experiment = run.experiment
    folder = run.folder
    if placement.url != "embedded":
        check_table_sizes(experiment)
    if placement.hosts:
        from fluffle.runner.on_hosts import HostWorkers, connect_hosts

        broker, amqp, hosts = connect_hosts(run, placement, display, stack)
    else:
        broker, amqp = placement.connect(experiment, folder / NODE, stack)
    port = broker.aggregator(folder)
    stack.callback(port.close)
    helper = None
    if amqp == placement.url:
        from fluffle.broker.admin.consumer_timeout import warn_if_too_short

        warn_if_too_short(experiment, port)
        check_helper_key(experiment)
    elif helper := own_helper(experiment, broker, folder):
        stack.enter_context(serve_in_thread(helper))
    service = AggregatorService(run, port, helper_key=helper.public_key if helper else None)
    evaluates = experiment.evaluation.every_updates > 0 or not experiment.task.clients
    if placement.workers and not (evaluates and placement.evaluates_here):
        return service, WorkerProcesses(replace(placement, url=amqp), evaluates, run)
    if amqp:  # messages do not name the folder of the experiment's files
        stack.enter_context(preserve_env_var(FOLDER))
        os.environ[FOLDER] = str(run.code.resolve())
    # An update in a real queue must not outlive its client's state, so the state is on disk.
    states = ClientStates(folder / STATES, memory_bytes=0 if amqp else MEMORY_BYTES)
    if placement.hosts:
        return service, HostWorkers(hosts, WorkerThreads(broker, 0, evaluates, states))
    if placement.workers:
        evaluator = WorkerThreads(broker, 0, evaluates, states)
        return service, WorkerProcesses(replace(placement, url=amqp), False, run, beside=evaluator)
    return service, WorkerThreads(
        broker, placement.slots, evaluates, states, placement.processes, placement.delay_s
    )


def _simulated(
    run: RunContext, placement: Placement, shared: TrainerPool | None, stack: ExitStack
) -> VirtualRun:
    """Returns the run under the virtual clock. A stopped run continues from its checkpoint."""
    from fluffle.simulation.checkpoint_schedule import chosen_interval_s
    from fluffle.simulation.resuming import resumption_of
    from fluffle.simulation.virtual_run import VirtualRun, check_deadline_comes, takes_time
    from fluffle.worker.engines.registry import make_trainer
    from fluffle.worker.engines.runtime import configure

    chosen_interval_s()  # fail before the folder changes
    resumption = resumption_of(run)
    run = resumption.run
    if not takes_time(run.experiment):
        check_deadline_comes(run.experiment)
        # A first run has no devices yet, and nothing is wrong with it.
        expects_time = run.experiment.devices is not None or run.experiment.experiment.max_minutes
        _log.log(
            logging.WARNING if expects_time else logging.INFO,
            "Nothing takes time in this experiment, so all virtual times will be 0. For slow "
            "clients, add --set devices.preset=phones (in Python: devices={'preset': 'phones'}).",
        )
    configure(placement.slots, run.experiment.training.engine)
    if (remote := placement.remote_executor(run)) is not None:
        stack.callback(remote.shutdown, cancel_futures=True)
    resumption.prepare()
    return VirtualRun(
        run,
        slots=placement.slots,
        remote=remote,
        # Store the clients' own models, so that they can be exported.
        states=ClientStates(run.folder / STATES) if run.experiment.keeps_models else None,
        trainers=shared.of if shared else make_trainer,
        checkpoint=resumption.checkpoint,
        ended_s=resumption.ended_s,
    )


def _record_own_device(service: AggregatorService) -> None:
    """Record on which device this process trains. A simulation has no worker that reports it."""
    if service.coordinator is not None and (device := device_in_use()):
        record_device(service.folder, device)


def _drive(
    job: VirtualRun | AggregatorService,
    service: AggregatorService,
    display: Display,
    group: WorkerGroup | HostWorkers | None,
) -> None:
    """Run the job in its own thread, while this thread updates the display and handles Ctrl-C.

    The workers start only when the service leads the run. If they started earlier, they could work
    for another aggregator.
    """
    failure: list[BaseException] = []
    thread = make_thread("aggregator", job.run, failure.append)
    try:
        with stop_on_signal(job.stop):
            thread.start()
            while group is not None and service.coordinator is None and thread.is_alive():
                display.show(service)
                thread.join(_LEADS_SOON_S)
            if group is not None and service.coordinator is not None:
                group.start(service.coordinator.run.run_id, service.coordinator.run.epoch)
            while thread.is_alive():
                display.show(service)
                thread.join(_REFRESH_S)
                if group is not None:
                    group.check()
                if group is None or isinstance(group, WorkerThreads):
                    _record_own_device(service)
    finally:
        job.stop()
        thread.join()
        if group is not None:
            group.stop()
    if failure:
        raise failure[0]
