"""Metrics for Prometheus. Fluffle serves them only with the option ``--metrics-port``.

The aggregator's totals come from its ledger at each scrape. After a restart, the totals therefore
continue, and agree with ``fluffle verify`` and the summary. The coordinator provides the present
state. A worker stores nothing, so its counters start at 0. docs/monitoring.md lists every name.
"""

from __future__ import annotations

import shutil
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.metadata import version
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING

import prometheus_client as prometheus
from prometheus_client import CollectorRegistry, core
from prometheus_client.registry import Collector

from fluffle.aggregator.coordinator.rejection_groups import UNUSED
from fluffle.aggregator.ledger.facts.sites import Site
from fluffle.aggregator.ledger.view import RunFacts, open_ledger, read_run_facts
from fluffle.aggregator.observers.base import Observer
from fluffle.schemas import (
    ClientFailed,
    ClientUpdate,
    Evaluation,
    GlobalModel,
    Message,
    UserError,
)
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.wire.rejection_reasons import REASONS
from fluffle.schemas.wire.update_facts import SiteHealth

if TYPE_CHECKING:
    from fluffle.aggregator.service import AggregatorService

#: Limits of the buckets for durations, in seconds: from a quick aggregation to a long training.
_SECONDS = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300, 600)
#: Limits of the buckets for staleness, in versions.
_STALENESS = (0, 1, 2, 3, 5, 8, 13, 21, 34, 55, 89)
#: After a run, the longest wait for a last scrape, and the time for sending its answer, in seconds.
_LONGEST_WAIT_S = 90.0
_ANSWER_S = 0.2


def new_registry() -> CollectorRegistry:
    """Returns a new registry for one process, with Prometheus's standard metrics."""
    # By default, each counter has a second metric with its creation time.
    prometheus.disable_created_metrics()  # type: ignore[no-untyped-call]
    registry = CollectorRegistry()
    prometheus.ProcessCollector(registry=registry)
    prometheus.PlatformCollector(registry=registry)
    return registry


def register_service_info(registry: CollectorRegistry, role: str, federation: str) -> None:
    """Add the role, federation and version, because one Prometheus may read many federations."""
    about = {"role": role, "federation": federation, "version": version("fluffle")}
    prometheus.Info(
        "fluffle_service", "The role, federation and version of this process.", registry=registry
    ).info(about)


class AggregatorMetrics(Collector, Observer):
    """The metrics of an aggregator: durations of the leader's work, and totals from the ledger."""

    def __init__(
        self, registry: CollectorRegistry, folder: Path, federation: str = "fluffle"
    ) -> None:
        self._federation = federation
        self.service: AggregatorService | None = None
        self._folder = folder
        self._facts: RunFacts | None = None
        self._lock = threading.Lock()
        text = (
            "Fold: processing a message, including the computation of a new version. Commit: "
            "storing a version. Publish: sending a version to the broker."
        )
        self._stages = _durations("stage_seconds", text, registry, "stage")
        #: The times of the last two scrapes, by ``time.monotonic``.
        self._scrapes: deque[float] = deque(maxlen=2)
        self._end_was_read = threading.Event()
        registry.register(self)

    def wait_for_scrape(self) -> None:
        """If Prometheus reads these metrics, wait until it has done so once more. Otherwise it
        could not tell a run that has ended from an aggregator that has died.
        """
        if len(self._scrapes) == 2:
            interval_s = self._scrapes[1] - self._scrapes[0]
            due_s = self._scrapes[1] + 1.5 * interval_s - time.monotonic()
            if self._end_was_read.wait(min(due_s, _LONGEST_WAIT_S)):
                time.sleep(_ANSWER_S)

    def timed(self, stage: str, seconds: float) -> None:
        """Record the duration of a stage."""
        self._stages.labels(stage).observe(seconds)

    def describe(self) -> list[core.Metric]:
        """Returns nothing, so that the registry does not read the ledger before a scrape."""
        return []

    def collect(self) -> Iterator[core.Metric]:
        """Yields the metrics: totals from the ledger, and the coordinator's present state."""
        with self._lock:
            # If the ledger cannot be read, keep the last facts.
            with suppress(UserError), open_ledger(self._folder) as ledger:
                self._facts = read_run_facts(ledger, self._facts)
            now = self._facts
            self._scrapes.append(time.monotonic())
        if now is not None:
            yield from _ledger_metrics(now, self._federation)
            free = shutil.disk_usage(self._folder).free
            yield _gauge("disk_free_bytes", "Free space on the run folder's disk.", free)
        yield from _coordinator_metrics(self.service)
        presence = self.service.presence if self.service else None
        yield from _site_metrics(now.sites if now else [], presence.last_heard if presence else {})
        yield from _health_metrics(presence.health.of_sites if presence else {})
        if now is not None and now.status != "running":
            self._end_was_read.set()


def _ledger_metrics(now: RunFacts, federation: str) -> Iterator[core.Metric]:
    name = now.experiment.experiment.name
    about = {"run_id": now.run_id, "experiment": name, "federation": federation}
    yield core.InfoMetricFamily("fluffle_run", "The run that these metrics describe.", about)
    yield _gauge("run_finished", "1 after the run has ended.", int(now.status == "finished"))
    # Alerts need the last value after the process has gone, so it has all labels itself.
    text = "The time of this scrape, in seconds since 1970, and whether the run is over."
    seen = core.GaugeMetricFamily(
        "fluffle_run_seen_timestamp_seconds", text, labels=["federation", "over"]
    )
    seen.add_metric([federation, str(now.status in ("finished", "aborted")).lower()], time.time())
    yield seen
    if now.version >= 0:
        yield _gauge("global_version", "The newest version of the model.", now.version)
    closed = dict.fromkeys(("quorum", "round", "deadline", "absences"), 0) | now.closed_by
    text = "Versions, by the reason for closing the buffer."
    yield _counters("versions", text, "closed_by", closed)
    yield _counter("updates_counted", "Updates that were counted in a version.", now.counted)
    # List all reasons at once, because Prometheus's rates leave out a new counter's first value.
    reasons = {reason: 0 for reason in REASONS if reason != UNUSED}
    yield _counters("updates_rejected", "Messages rejected.", "reason", reasons | now.rejected)
    yield _counter("updates_duplicate", "Updates that arrived a second time.", now.duplicates)
    yield _counter("dropouts", "Turns that returned nothing before their deadline.", now.dropouts)
    yield _counter("training_failures", "Trainings that failed.", now.failures)
    yield _staleness(now)
    yield _counter("examples", "Training examples of all updates.", now.arrived.examples)
    yield _counter("training_seconds", "Time that slots spent on training.", now.arrived.train_s)
    text = "Time that slots spent on training or on waiting."
    yield _counter("slot_seconds", text, now.arrived.slot_s)
    text = "Size of all updates that arrived, counted or not."
    yield _counter("updates_received_bytes", text, now.bytes_up)
    text = "Size of all models that workers received."
    yield _counter("models_received_bytes", text, now.bytes_down)
    if now.evaluated_version is not None:
        yield _gauge("evaluated_version", "The newest version evaluated.", now.evaluated_version)
    for name, gauge in (("accuracy", "accuracy_ratio"), ("loss", "loss")):
        for part, prefix in (("test", ""), ("validation", VALIDATION)):
            if (value := now.metrics.get(prefix + name)) is not None:
                said = f"{name.capitalize()} of the newest evaluated version on {part} examples."
                yield _gauge(prefix + gauge, said, value)
            elif VALIDATION + name in now.metrics:  # a metric without a value, whose HELP says why
                said = (
                    "This metric needs the test examples, which are used only at the end of the "
                    f"run (evaluation.test = 'end'). fluffle_{VALIDATION}{gauge} has the newest "
                    "evaluation."
                )
                yield _gauge(gauge, said, None)


def _coordinator_metrics(service: AggregatorService | None) -> Iterator[core.Metric]:
    """Yields the present state. Another thread changes the coordinator, so the numbers may not
    include the newest message yet.
    """
    coordinator = service.coordinator if service else None
    leads = coordinator is not None
    yield _gauge("aggregator_leads", "1 while this aggregator leads, 0 on standby.", int(leads))
    if coordinator is None:
        return
    text = "1 while an endless run rests, because no site has new data."
    yield _gauge("run_rests", text, int(coordinator.rest.since is not None))
    experiment = coordinator.experiment
    turns = len(coordinator.turns.open)
    if experiment.task.clients:  # sites have no turns, so "0 of 0" would be misleading
        yield _gauge("in_flight_clients", "Clients that have a turn now.", turns)
        text = "The largest number of clients that can have a turn at the same time."
        yield _gauge("concurrency_clients", text, experiment.concurrency)
        if service and (seen := service.presence):
            # Only RabbitMQ can count the workers. Otherwise, workers report themselves.
            workers = seen.workers if seen.takers is None else seen.takers
            if seen.slots > seen.workers:  # such a worker may have a subscription for each slot
                workers = min(workers, seen.workers)
            text = "Connected workers that train simulated clients."
            yield _gauge("connected_workers", text, workers)
    yield _gauge("buffer_updates", "Updates in the open buffer.", coordinator.buffer.size)
    text = "The number of updates that closes the buffer, or the size of a whole round."
    yield _gauge("quorum_updates", text, experiment.quorum)


def _site_metrics(sites: list[Site], heard: Mapping[str, float]) -> Iterator[core.Metric]:
    """Yields a series for each site in ``participation.residents``, and for no other sender."""
    if not sites:
        return
    counted = {site.name: site.counted for site in sites}
    failed = {site.name: site.failed for site in sites}
    rejected = {site.name: site.rejected for site in sites}
    text = "Updates of the site that were counted."
    yield _counters("site_updates_counted", text, "site", counted)
    yield _counters("site_failures", "Trainings that failed at the site.", "site", failed)
    yield _counters("site_rejected", "Rejected messages of the site's user.", "site", rejected)
    text = "The version from which the site trained its newest update."
    versions = core.GaugeMetricFamily("fluffle_site_base_version", text, labels=["site"])
    text = "The time of the site's last message, in seconds since 1970."
    seen = core.GaugeMetricFamily("fluffle_site_last_seen_timestamp_seconds", text, labels=["site"])
    for site in sites:
        if site.version is not None:
            versions.add_metric([site.name], site.version)
        at = max(site.seen_at or 0.0, heard.get(site.name, 0.0))
        if at:
            seen.add_metric([site.name], at)
    yield from (versions, seen)
    yield from _site_result_metrics([site for site in sites if site.evaluated_version is not None])


#: For each field of ``SiteHealth``: the metric's name after ``fluffle_site_``, and its text.
_OF_HEALTH = {
    "rows": ("rows", "The examples on which the site trains."),
    "changed_at": (
        "rows_changed_timestamp_seconds",
        "When the site has last found other rows, in seconds since 1970.",
    ),
    "bad_rows": (
        "bad_rows",
        "Rows that the site leaves out, because it cannot read one of their cells.",
    ),
    "unknown_categories": (
        "unknown_categories",
        "Cells with a word that is none of their column's categories.",
    ),
    "is_unreadable": (
        "unreadable",
        "1 if the site cannot read its new data, and keeps its earlier rows.",
    ),
    "version_in_use": (
        "version_in_use",
        "The version that the site's programs use; -1 for a model of an earlier run.",
    ),
}


def _health_metrics(of_sites: Mapping[str, SiteHealth]) -> Iterator[core.Metric]:
    """Yields what the sites of an endless run say about their data and their models."""
    for field, (name, text) in _OF_HEALTH.items():
        gauge = core.GaugeMetricFamily(f"fluffle_site_{name}", text, labels=["site"])
        for site, health in of_sites.items():
            is_earlier = field == "version_in_use" and health.keeps_earlier_model
            if (value := -1 if is_earlier else getattr(health, field)) is not None:
                gauge.add_metric([site], value)
        if gauge.samples:
            yield gauge


def _site_result_metrics(sites: list[Site]) -> Iterator[core.Metric]:
    """Yields the newest held-out metrics of the sites that share them."""
    text = "A metric of the global model on the site's held-out examples."
    values = core.GaugeMetricFamily("fluffle_site_held_out", text, labels=["site", "metric"])
    text = "The newest version whose metrics the site has shared."
    versions = core.GaugeMetricFamily("fluffle_site_evaluated_version", text, labels=["site"])
    text = "1 if this version is much worse at the site than at the other sites."
    far = core.GaugeMetricFamily("fluffle_site_far", text, labels=["site"])
    for site in sites:
        for name, value in site.metrics.items():
            values.add_metric([site.name, name], value)
        versions.add_metric([site.name], site.evaluated_version or 0)
        far.add_metric([site.name], bool(site.far))
    yield from (values, versions, far)


def _staleness(now: RunFacts) -> core.HistogramMetricFamily:
    bounds = (*_STALENESS, float("inf"))
    within = [0] * len(bounds)
    for staleness, found in now.by_staleness.items():
        within[next(i for i, bound in enumerate(bounds) if staleness <= bound)] += found.updates
    buckets = [
        ("+Inf" if bound == float("inf") else str(float(bound)), total)
        for bound, total in zip(bounds, accumulate(within), strict=True)
    ]
    total = sum(staleness * found.updates for staleness, found in now.by_staleness.items())
    text = "Staleness of updates when they were aggregated, in versions."
    return core.HistogramMetricFamily("fluffle_staleness_versions", text, buckets, total)


def _gauge(name: str, text: str, value: float | None) -> core.GaugeMetricFamily:
    return core.GaugeMetricFamily(f"fluffle_{name}", text, value)


def _counter(name: str, text: str, value: float) -> core.CounterMetricFamily:
    return core.CounterMetricFamily(f"fluffle_{name}", text, value)


def _counters(name: str, text: str, label: str, values: dict[str, int]) -> core.CounterMetricFamily:
    family = core.CounterMetricFamily(f"fluffle_{name}", text, labels=[label])
    for value, count in sorted(values.items()):
        family.add_metric([value], count)
    return family


def _durations(
    name: str, text: str, registry: CollectorRegistry, *labels: str
) -> prometheus.Histogram:
    return prometheus.Histogram(
        f"fluffle_{name}", text, labels, buckets=_SECONDS, registry=registry
    )


class WorkerMetrics:
    """The metrics of a worker process since its start. The worker's service calls the methods."""

    def __init__(self, registry: CollectorRegistry, slots: int) -> None:
        def counter(name: str, text: str, labels: Sequence[str] = ()) -> prometheus.Counter:
            return prometheus.Counter(f"fluffle_worker_{name}", text, labels, registry=registry)

        def gauge(name: str, text: str) -> prometheus.Gauge:
            return prometheus.Gauge(f"fluffle_worker_{name}", text, registry=registry)

        self._turns = counter("turns", "Turns by outcome.", ["outcome"])
        for outcome in ("trained", "initialised", "failed", "dropped"):
            self._turns.labels(outcome)  # shows the counter at 0
        text = "Time of one client's local training."
        self._training = _durations("worker_training_seconds", text, registry)
        self._waiting = counter(
            "waiting_seconds",
            "Time in which slots did not train. A turn counts only if it returned an update.",
        )
        self._examples = counter("examples", "Examples trained on.")
        self._received = counter("received_bytes", "Size of all global models received.")
        self._version = gauge("model_version", "The newest model received.")
        gauge("slots", "Clients that are trained at the same time.").set(slots)

    def on_model(self, model: GlobalModel, size: int) -> None:
        """Record a new global model, and the bytes that have arrived since the last one."""
        self._received.inc(size)
        self._version.set(model.version)

    def on_turn(self, answer: Message | None) -> None:
        """Record a finished turn. answer: the sent message; None if the turn became unnecessary."""
        if isinstance(answer, ClientUpdate) and answer.sends == "initial":
            self._turns.labels("initialised").inc()
        elif isinstance(answer, ClientUpdate):
            self._turns.labels("trained").inc()
            self._training.observe(answer.train_s)
            self._waiting.inc(max(0.0, answer.slot_s - answer.train_s))
            self._examples.inc(answer.examples)
        else:
            failed = isinstance(answer, ClientFailed)
            self._turns.labels("failed" if failed else "dropped").inc()


class EvaluatorMetrics:
    """The metrics of an evaluator process since its start. Its service calls the method."""

    def __init__(self, registry: CollectorRegistry) -> None:
        text = "Time of one evaluation."
        self._evaluating = _durations("evaluator_evaluation_seconds", text, registry)
        self._version = prometheus.Gauge(
            "fluffle_evaluator_model_version", "The newest version evaluated.", registry=registry
        )

    def on_evaluation(self, evaluation: Evaluation) -> None:
        """Record a sent evaluation."""
        self._evaluating.observe(evaluation.seconds)
        self._version.set(evaluation.version)
