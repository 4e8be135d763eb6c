"""``fluffle worker``: trains clients, or acts as one site."""

from __future__ import annotations

import logging
import math
import os
import re
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluffle.base.signals import restart_command
from fluffle.base.sizes import GB
from fluffle.commands import options
from fluffle.schemas import UserError

if TYPE_CHECKING:
    from fluffle.commands.site_join import SiteOptions

_log = logging.getLogger(__name__)

#: TensorFlow keeps its memory until the process ends. So a larger worker starts afresh after a run,
#: and leaves room for the aggregator to save the model.
_IDLE_BYTES = 1.5 * GB


@options.credential_options
def worker(
    context: typer.Context,
    url: options.BrokerUrl,
    slots: Annotated[int, typer.Option(min=1)] = 1,
    lanes: Annotated[int, typer.Option(min=0)] = 0,
    name: str = "",
    client_id: str = "",
    task: options.Task = None,
    data: options.Data = None,
    federation: options.Federations = "fluffle",
    stay: bool = False,
    journal: Path | None = None,
    state: Path | None = None,
    helper_key: Annotated[str, typer.Option(envvar="FLUFFLE_HELPER_KEY")] = "",
    signing_key: Annotated[Path | None, typer.Option(envvar="FLUFFLE_SIGNING_KEY")] = None,
    simulate_devices: Annotated[
        bool, typer.Option("--simulate-devices", envvar="FLUFFLE_SIMULATE_DEVICES")
    ] = False,
    require_gpu: Annotated[
        bool, typer.Option("--require-gpu", envvar="FLUFFLE_REQUIRE_GPU")
    ] = False,
    connect_timeout: float | None = None,
    metrics_port: options.MetricsPort = None,
    metrics_address: str = "127.0.0.1",
    hosts: options.Hosts = None,
    accept_changes: Annotated[bool, typer.Option("--accept-changes")] = False,
    parent: options.Parent = 0,
    on_host: Annotated[
        bool, typer.Option("--on-host", hidden=True, help="Check what stdin says, and wait for it.")
    ] = False,
) -> None:
    """Train clients. A worker needs only the broker's URL, because the aggregator sends the
    settings with the model.

    With --client-id, the worker is a site that trains on its own data.

    slots: How many clients to train at the same time.
    lanes: Train with JAX. One JAX program trains this many clients together.
    client_id: Take part as this site, which trains on its own --data.
    journal: Append a JSON line to this file for each message that is sent or confirmed.
    state: The folder for the state that clients keep between two trainings (SCAFFOLD, error
        feedback, personal layers). Except for a site, it is usually only a cache, because the run
        keeps the states. Default: a folder in your home.
    helper_key: For a site: the public key of the helper of secure aggregation. The site accepts no
        other helper.
    signing_key: For a site: the file with the key that signs its updates. If the file does not
        exist, Fluffle creates it.
    simulate_devices: Simulate the devices that the experiment describes in [devices]: delays, lost
    turns and attacks. Not for sites.
    require_gpu: End with an error instead of training on the CPU.
    connect_timeout: When the worker starts, it tries to connect for this many seconds. Default: 30
    seconds; for a site, there is no limit.
    hosts: Train on the machines in this file instead of here. It has one SSH destination on each
        line. Fluffle installs itself there, copies the folder of --task, and starts a worker for
        each GPU.
    accept_changes: With --hosts: let a host train although its data differ from those here.
    """
    from fluffle.worker.datasets.cache import state_folder
    from fluffle.worker.engines.device_choice import REQUIRE_GPU, SLOTS, take_gpu
    from fluffle.worker.services.client_state_store import ClientStates

    if require_gpu:
        os.environ[REQUIRE_GPU] = "1"
    os.environ[SLOTS] = str(slots)
    if lanes and slots > 1:
        raise UserError(
            "--lanes already sets how many clients train at the same time. Remove --slots."
        )
    if hosts is not None:
        from fluffle.commands.hosts import join

        options.use_task(task, data, 1)
        join(context, hosts, url)
        return
    if accept_changes:
        raise UserError("--accept-changes has no effect without --hosts. Remove it.")
    if (helper_key or signing_key) and not client_id:
        raise UserError(
            "--helper-key and --signing-key need --client-id, because only sites use them"
        )
    if client_id:
        if "," in federation:
            raise UserError(
                "--client-id: a site can take part in only one federation. Give only one name in "
                "--federation."
            )
        if name or (lanes or slots) > 1:
            raise UserError(
                "With --client-id, this worker trains only one client. Remove --name, --slots and "
                "--lanes."
            )
        if simulate_devices:
            raise UserError(
                "--client-id: a site trains on real data and cannot use --simulate-devices"
            )
        from fluffle.commands.site_join import SiteOptions

        site = SiteOptions(
            client=client_id,
            url=url,
            federation=federation,
            task=task,
            data=data,
            state=state or state_folder(),
            metrics=(metrics_address, metrics_port),
            stay=stay,
            connect_timeout=connect_timeout,
            parent=parent,
        )
        _run_as_site(site, helper_key, signing_key, journal)
        return
    from fluffle.broker.trace_settings import traced
    from fluffle.broker.tracing import OFF
    from fluffle.commands.service import (
        connect,
        default_name,
        exit_on_sigterm,
        metrics_endpoint,
        serve,
    )
    from fluffle.monitor.prometheus import WorkerMetrics
    from fluffle.schemas.tables.training import ENGINES_WITH_LANES
    from fluffle.worker.engines.runtime import configure, import_keras_ahead
    from fluffle.worker.services.answer_journal import AnswerJournal
    from fluffle.worker.services.crash_reporter import CrashReporter
    from fluffle.worker.services.shutdown import Shutdown
    from fluffle.worker.services.slot_context import SlotContext
    from fluffle.worker.services.standby import Standby, machine_records, may_import_ahead
    from fluffle.worker.services.turn_limiter import TurnLimiter
    from fluffle.worker.services.worker import Fleet, WorkerService

    engine = ENGINES_WITH_LANES[0] if lanes else None
    slots = lanes or slots
    take_gpu(state_folder())
    options.use_task(task, data, slots)
    name = name or default_name("worker")
    timeout = 30.0 if connect_timeout is None else connect_timeout
    brokers = {one: connect(url, one, name, timeout) for one in options.federations_of(federation)}
    with ExitStack() as stack:
        served = metrics_endpoint(metrics_address, metrics_port, "worker", federation)
        registry, ready = stack.enter_context(served)
        # Workers of fluffle run write no traces, because its aggregator writes none either.
        tracing = OFF if parent else stack.enter_context(traced("worker", name))
        exit_on_sigterm()
        kept = AnswerJournal(journal)
        configure(slots, engine)
        records = {one: machine_records() for one in brokers}
        import_keras_ahead(task, may_import_ahead(next(iter(records.values()))))
        if on_host:
            from fluffle.hosts.preflight import preflight_checks

            stack.enter_context(preflight_checks())
        metrics = WorkerMetrics(registry, slots)
        states = ClientStates(state or state_folder(), memory_bytes=0)
        turn_limiter = TurnLimiter(slots)
        idle_bytes = math.inf if on_host or len(brokers) > 1 else _IDLE_BYTES
        services = {}
        ports = []
        for one, broker in brokers.items():
            port = broker.worker(name, slots)
            stack.callback(port.close)
            ports.append(port)
            listed = kept.around(port)
            crashes = CrashReporter(url, one, name, on_host)
            stack.callback(crashes.close)
            shared = SlotContext(
                worker_id=name,
                port=listed,
                shutdown=Shutdown(listed, has_turns=True),
                states=states,
                on_turn=metrics.on_turn,
                simulate_devices=simulate_devices,
                turn_limiter=turn_limiter,
                standby=Standby(records[one], port, slots),
                crashes=crashes,
                tracing=tracing,
            )
            services[one] = WorkerService(
                shared, slots, stay=stay, idle_bytes=idle_bytes, on_model=metrics.on_model
            )
        ready.waits = lambda: next(filter(None, (port.waits() for port in ports)), "")
        only = next(iter(services.values()))
        stopped = threading.Event()
        serve(only if len(services) == 1 else Fleet(services), stack.close, parent, stopped.set)
    if only.is_too_large and not stopped.is_set():
        restart_command()


def _run_as_site(
    site: SiteOptions, helper_key: str, signing_key: Path | None, journal: Path | None
) -> None:
    """Take part as a site without a policy file."""
    from fluffle.broker.trace_settings import is_tracing_enabled
    from fluffle.commands.site_join import run_site
    from fluffle.site.gate.gate import Gate
    from fluffle.site.policy.rules import ALL_RESULTS, Helper, OpenPolicy, SharedStatistics
    from fluffle.worker.services.answer_journal import AnswerJournal

    site.check()
    if helper_key and not re.fullmatch("[0-9a-f]{64}", helper_key):
        raise UserError(
            "--helper-key must have 64 hexadecimal digits. `fluffle helper` prints the key."
        )
    # A site that insists on a helper hides its data from the centre.
    policy = OpenPolicy(
        evaluation=ALL_RESULTS,
        statistics=None if helper_key else SharedStatistics(category_names=("*",)),
        helper=Helper(key=helper_key) if helper_key else None,
    )
    key = None if signing_key is None else _signing_key(signing_key)
    if is_tracing_enabled(os.environ):
        _log.info("This site writes no traces. Traces show turns, and sites do not get turns.")
    kept = AnswerJournal(journal)
    run_site(
        site,
        lambda port: Gate(kept.around(port), policy, signing_key=key, letterbox=port.letterbox()),
    )


def _signing_key(file: Path) -> bytes:
    """Read the key from this file, or create it."""
    from fluffle.base.key_file import private_key
    from fluffle.schemas.secure_masks import signer_key

    try:
        key = private_key(file)
    except OSError as error:
        raise UserError(f"--signing-key {file}: {error.strerror}") from None
    _log.info(
        f"This site signs with the key {signer_key(key)}. List this key under "
        "secure_aggregation.signing_keys."
    )
    return key
