"""Runs one site with its own data, for ``fluffle site join`` and ``fluffle worker --client-id``."""

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from filelock import FileLock
from pydantic import ValidationError

from fluffle.base.durable_files import make_folders
from fluffle.base.key_file import private_key
from fluffle.base.signals import stop_from_thread
from fluffle.broker.errors import CertificateRefused, ProxyRefused
from fluffle.broker.rabbitmq.amqp.connection import refused_backoff
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.rabbitmq.worker_port import RabbitMQWorkerPort
from fluffle.broker.topology import Topology
from fluffle.commands.service import connect, exit_on_sigterm, metrics_endpoint, serve
from fluffle.monitor.prometheus import WorkerMetrics
from fluffle.monitor.transfer_bar import transfer_bar
from fluffle.plugins.registry import FOLDER
from fluffle.schemas import Experiment, UserError
from fluffle.site.gate.gate import Gate
from fluffle.site.page.activity_file import Activity, publish_activity
from fluffle.site.policy.rules import OpenPolicy, SitePolicy
from fluffle.site.service.current_model import CURRENT
from fluffle.site.service.model_store import MODELS
from fluffle.site.service.service import SiteService
from fluffle.site.setup.folder import SECRET
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.task_choice import own_source
from fluffle.site.training_process.launcher import Launcher
from fluffle.site.training_process.protocol import TaskSource
from fluffle.site.training_process.task_proxy import TaskProxy
from fluffle.worker.datasets.cache import state_folder
from fluffle.worker.engines.device_choice import take_gpu
from fluffle.worker.services.client_state_store import ClientStates

_log = logging.getLogger(__name__)

_CONNECTING = Activity(False, "tries to reach the organiser's broker")


@dataclass(frozen=True, kw_only=True)
class SiteOptions:
    """The options with which an operator starts a site."""

    client: str
    url: str
    federation: str
    task: str | None
    data: Path | None
    #: The folder for the state that the site keeps between two trainings, such as personal layers.
    state: Path
    #: The address and port at which the site serves its metrics. Port None: it serves none.
    metrics: tuple[str, int | None]
    #: The folder of `fluffle site init`, for the site's studies and models. A site without such a
    #: folder takes no proposals, and stores no models.
    folder: Path | None = None
    #: Where the studies and models of this federation are, if not in ``folder`` itself.
    records: Path | None = None
    stay: bool = False
    #: The time limit for the first connection to the broker, in seconds. Default: no limit.
    connect_timeout: float | None = None
    #: The id of a process. When this process ends, the site stops, too. 0: no process.
    parent: int = 0
    launches: Launcher = field(default_factory=Launcher)
    #: The policy at the start.
    policy: SitePolicy = field(default_factory=OpenPolicy)

    def check(self) -> None:
        """Raises: UserError if these options do not describe a site."""
        try:
            Experiment.model_validate({"participation": {"residents": [self.client]}})
        except ValidationError:
            raise UserError(
                f"--client-id {self.client}: use up to 64 letters, digits, hyphens and "
                "underscores, but not only digits"
            ) from None
        if self.task is None and self.folder is None and FOLDER not in os.environ:
            raise UserError(
                "A site needs its own copy of the task's file. Pass --task FILE.py:Class, or set "
                f"{FOLDER} to the folder that contains the file."
            )


def run_site(
    site: SiteOptions,
    gated: Callable[[RabbitMQWorkerPort], Gate],
    on_stop: Callable[[], None] = lambda: None,
) -> None:
    """Take part in runs until they end, or a signal arrives.

    gated: a function that puts the site's ``Gate`` between the site and its connection to the
        broker.
    on_stop: called when the site is told to stop.
    """
    exit_on_sigterm()
    own = own_source(site.task, site.data)
    # A policy could keep the names of the columns from the aggregator.
    own = own.model_copy(update={"reports_columns": site.folder is None})
    if not site.launches.launch.launcher:  # its machine has other GPUs, and a job may wait for long
        take_gpu(state_folder())
        _try_out(site, own)
    broker = connect(site.url, site.federation, site.client, site.connect_timeout)
    with metrics_endpoint(*site.metrics, "site", site.federation) as (registry, ready):
        records = site.records or site.folder
        with publish_activity(records, lambda: _CONNECTING):
            port = _first_connection(broker, site)
        ready.waits = port.waits
        gate = gated(port)
        metrics = WorkerMetrics(registry, 1)

        def abandon() -> None:
            on_stop()
            gate.close()
            os._exit(1)  # Python cannot end the thread that hangs

        service = SiteService(
            gate,
            site.client,
            stay=site.stay,
            states=ClientStates(site.state, memory_bytes=0),
            models_folder=records / MODELS if records else site.state / MODELS / site.client,
            current=records / CURRENT if records else site.state / CURRENT / _own_name(site),
            studies=StudyStore(site.folder, records) if site.folder else None,
            secret=_secret(site),
            on_model=metrics.on_model,
            on_turn=metrics.on_turn,
            abandon=abandon,
            own=own,
            launches=site.launches,
        )
        port.hear_rejections(service.on_reply)

        def activity() -> Activity:
            return _CONNECTING if port.waits() else Activity(True, service.activity)

        with (
            transfer_bar(port.progress),
            publish_activity(records, activity),
            stop_from_thread(service.stop),
        ):
            serve(service, gate.close, site.parent, on_stop)


def _own_name(site: SiteOptions) -> str:
    """One machine may have the same name in several federations."""
    is_default = site.federation == Topology().federation
    return site.client if is_default else f"{site.client}@{site.federation}"


def _try_out(site: SiteOptions, own: TaskSource) -> None:
    """Find mistakes at the start, not in the first run. Raises: UserError for the own task's."""
    if site.task or not site.folder:
        with closing(TaskProxy(own, site.launches, lambda: site.policy)) as task:
            task.check(None)


def _first_connection(broker: RabbitMQBroker, site: SiteOptions) -> RabbitMQWorkerPort:
    """Connect. A site that stays outlasts refusals that can end without a change at the site: a
    proxy's, and a certificate's while the clock is not set yet.
    """
    pauses = refused_backoff()
    while True:
        try:
            return broker.worker(site.client, 0)
        except (ProxyRefused, CertificateRefused) as refusal:
            if not site.stay or site.connect_timeout is not None:
                raise
            pause_s = pauses.next()
            _log.warning(f"{refusal}. Trying again in {pause_s:.0f} s")
            time.sleep(pause_s)


def _secret(site: SiteOptions) -> bytes:
    """Returns the key that fixes the site's random numbers."""
    file = site.folder / SECRET if site.folder else site.state / f"{site.client}.{SECRET}"
    try:
        make_folders(file.parent)
        with FileLock(file.with_suffix(".lock")):  # each federation has a process
            return private_key(file)
    except OSError as error:
        _log.warning(
            f"cannot store a key in {file} ({error.strerror}), so the site's random numbers change "
            "with each start"
        )
        return os.urandom(32)
