"""A run of sites in one thread: the real service and broker. A test says what each site sends."""

from collections.abc import Sequence
from dataclasses import replace
from math import inf, nextafter
from pathlib import Path
from typing import Any

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate, Evaluation, Event, Tensors
from fluffle.schemas.messages import site_update_id
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.schemas.wire.pause_header import PauseReport
from tests.aggregator.scripted import MODEL, Federation, noise


class SiteFederation(Federation):
    """A run without pooled clients, of 100 versions unless told otherwise."""

    def __init__(
        self,
        folder: Path,
        sites: Sequence[str],
        initial: Tensors | None = MODEL,
        identity: str = "none",
        mode: str = "concurrent",
        has_study: bool = False,
        **tables: Any,
    ) -> None:
        self._initial = initial
        self._has_study = has_study
        tables["aggregation"] = {"keep_updates": False, **tables.get("aggregation", {})}
        tables["experiment"] = {"versions": 100, **tables.get("experiment", {})}
        participation = {"residents": list(sites), "identity": identity, "mode": mode}
        participation |= tables.pop("participation", {})
        tables["task"] = {"clients": 0, **tables.get("task", {})}
        super().__init__(folder, participation=participation, **tables)

    def start(self) -> None:
        self.port = self.broker.aggregator()
        assert self.port.lead(1.0)
        run = RunContext(
            self.experiment, self.folder, run_id="run", initial=self._initial, now=lambda: self.now
        )
        self.service = AggregatorService(replace(run, has_study=self._has_study), self.port)
        self.service.begin()

    @property
    def coordinator(self) -> Coordinator:
        assert self.service.coordinator is not None
        return self.service.coordinator

    def train(
        self,
        site: str,
        factor: float = 1,
        base: int | None = None,
        examples: int = 50,
        attempt: int = 0,
        train_s: float = 0.0,
        **headers: int,
    ) -> None:
        """The site sends an update, by default for the version that it has received last."""
        base = self.coordinator.version if base is None else base
        update = ClientUpdate(
            run=self.coordinator.run,
            update_id=site_update_id("run", site, base, attempt),
            client=site,
            turn=attempt + 1,
            base_version=base,
            worker=site,
            sends=self.sends,
            examples=examples,
            train_s=train_s,
            tensors={
                k: a * factor if k.startswith("trainable/") else a
                for k, a in noise(self.shapes[False], base).items()
            },
        )
        self.worker.submit(Envelope.of(update, headers))
        self.settle()
        is_full = self.coordinator.buffer.size >= self.experiment.quorum
        # A round waits for all answers of this moment.
        if is_full and self.service.call_at == nextafter(self.now, inf):
            self.now = self.service.call_at
            self.settle()

    def tell(self, site: str, kind: str, reason: str | None = None) -> None:
        event = Event(run=self.coordinator.run, kind=kind, worker=site, client=site, reason=reason)
        self.worker.emit(Envelope.of(event))
        self.settle()

    def report(self, site: str, still_s: int, has_steps: bool = False) -> None:
        """The site says that it trains, and has made no progress for so long."""
        event = Event(run=self.coordinator.run, kind="training", worker=site, client=site)
        self.worker.emit(Envelope.of(event, PauseReport(still_s, has_steps).headers()))
        self.settle()

    def share(self, site: str, version: int | None = None, **metrics: float) -> None:
        """The site sends its metrics of a version, by default of the newest one."""
        measured = self.coordinator.version if version is None else version
        self.send_evaluation(f"site:{site}", measured, **metrics)

    def share_bins(self, site: str, bins: AucBins | None, auc: float) -> None:
        """The site sends its AUC of the newest version, as bytes and headers like RabbitMQ."""
        about = {"run": self.coordinator.run, "version": self.coordinator.version}
        result = {"metrics": {"auc": auc}, "examples": 100, "auc_bins": bins}
        sent = Envelope.of(Evaluation(worker=f"site:{site}", **about, **result))
        self.worker.submit(replace(sent, content=sent.body))
        self.settle()

    def send_evaluation(self, worker: str, version: int, **metrics: float) -> None:
        run = self.coordinator.run
        message = Evaluation(run=run, version=version, worker=worker, metrics=metrics, examples=100)
        self.worker.submit(Envelope.of(message))
        self.settle()
