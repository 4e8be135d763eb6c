"""Serves an aggregator's metrics, and reads metrics and health checks over HTTP."""

import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import numpy as np
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.monitor.health_checks import serve_probes
from fluffle.monitor.prometheus import AggregatorMetrics, new_registry
from fluffle.schemas import ClientUpdate
from tests.aggregator.answering_worker import envelope, experiment


def asked(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            return answer.status, answer.read().decode()
    except HTTPError as error:
        return error.code, error.read().decode()


Samples = dict[str, float]


def scrape(url: str) -> Samples:
    """Every sample by its name and labels, as in PromQL: ``name{label="value"}``."""
    text = urllib.request.urlopen(url, timeout=10).read().decode()
    samples = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            labels = ",".join(f'{k}="{v}"' for k, v in sorted(sample.labels.items()))
            samples[f"{sample.name}{{{labels}}}" if labels else sample.name] = sample.value
    return samples


class Measured:
    """An aggregator's service with its metrics served, as ``fluffle aggregator`` has them."""

    def __init__(self, broker: EmbeddedBroker, folder: Path, url: str, registry: CollectorRegistry):
        self.url = url
        metrics = AggregatorMetrics(registry, folder)
        self.port = broker.aggregator()
        self.service = metrics.service = AggregatorService(
            RunContext(
                experiment(experiment={"versions": 15}, aggregation={"keep_versions": 2}),
                folder,
                run_id="run",
            ),
            self.port,
            observers=[metrics],
        )


@contextmanager
def measured(broker: EmbeddedBroker, folder: Path) -> Iterator[Measured]:
    registry = new_registry()
    with serve_probes(registry, 0, "127.0.0.1") as url:
        one = Measured(broker, folder, url, registry)
        yield one
        one.port.close()


def naughty(update: ClientUpdate) -> list[Any]:
    """A good update, and now and then a bad one, a second copy or a failure beside it."""
    if update.sends == "initial" or update.turn % 5:
        return [update]
    nan = {"trainable/0": np.full(1000, np.nan, np.float32)}
    garbage = Envelope(b"\x00garbage" * update.turn, "client-update")
    return [garbage, envelope(update.model_copy(update={"tensors": nan})), update, update]
