"""Alerts and ``fluffle status`` from the failure: a real aggregator has the trouble, and promtool
evaluates the rules on what this aggregator really serves.
"""

import json
import shutil
import subprocess
import threading
import time
from pathlib import Path

import numpy as np
import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from fluffle.aggregator.observers.live_status import StatusObserver
from fluffle.aggregator.observers.stall_signals import PERIOD_S
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.monitor.prometheus import AggregatorMetrics, new_registry, register_service_info
from fluffle.monitor.stall_diagnosis import why_it_waits
from fluffle.schemas import ClientFailed, Event, Experiment, UserError
from fluffle.schemas.codec import MAX_TENSORS
from fluffle.schemas.messages import site_update_id
from tests.aggregator.scripted import Federation
from tests.aggregator.scripted_sites import SiteFederation
from tests.left_out import Lack

RULES = Path(__file__).parents[2] / "monitoring/alerts.yml"
SITES = ["north", "south", "west"]

needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason=Lack.TOOLS)


class Prometheus:
    """Scrapes an aggregator once in each of promtool's minutes."""

    def __init__(self, federation):
        self._folder = federation.folder
        self._minutes = []
        self.watch(federation, "first:9464")

    def watch(self, federation, instance):
        self._instance = instance
        self._registry = new_registry()
        register_service_info(self._registry, "aggregator", "fluffle")
        self.metrics = AggregatorMetrics(self._registry, federation.folder)
        self.metrics.service = federation.service

    def scrape(self, minutes=1):
        """The aggregator stays as it is now for so many minutes."""
        text = generate_latest(self._registry).decode()
        shift_s = 60 * len(self._minutes) - time.time()  # promtool's time begins at 0
        values = {}
        for family in text_string_to_metric_families(text):
            for name, labels, value, *_ in family.samples:
                pairs = (f'{k}="{v}"' for k, v in {**labels, "instance": self._instance}.items())
                is_time = name.endswith("timestamp_seconds")
                values[f"{name}{{{','.join(pairs)}}}"] = value + shift_s * is_time
        self._minutes += [values] * minutes

    def fail_to_scrape(self, minutes):
        self._minutes += [{}] * minutes

    def assert_firing(self, *alerts):
        names = {name for values in self._minutes for name in values if "fluffle" in name}
        series = [
            {"series": name, "values": " ".join(str(m.get(name, "stale")) for m in self._minutes)}
            for name in sorted(names)
            if "_bucket" not in name and "disk_free" not in name
        ]
        last = len(self._minutes) - 1
        every = 1 if last < 200 else 60  # a day in steps of minutes would take long
        firing = {
            "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{last // every * every}m",
            "exp_samples": [{"labels": f'{{alertname="Fluffle{a}"}}', "value": 1} for a in alerts],
        }
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
        whole = {"rule_files": [str(RULES)], "evaluation_interval": f"{every}m", "tests": [test]}
        file = self._folder / "promtool.yml"
        file.write_text(json.dumps(whole))
        done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


def with_sites(folder, joined=SITES, **tables):
    federation = SiteFederation(folder, SITES, **tables)
    for site in joined:
        event = Event(run=federation.coordinator.run, kind="joined", worker=site, slots=1)
        federation.worker.emit(Envelope.of(event))
    federation.settle()
    return federation


def make_version(federation):
    for site in SITES:
        federation.train(site)


def fail(federation, site):
    version = federation.coordinator.version
    failed = ClientFailed(
        run=federation.coordinator.run,
        update_id=site_update_id("run", site, version, 0),
        **{"client": site, "turn": 1, "worker": site, "base_version": version},
        reason="KeyError: 'creatinine'",
    )
    federation.worker.submit(Envelope.of(failed))
    federation.settle()


def status_observer(federation):
    observers = federation.service._leader._observers
    return next(one for one in observers if isinstance(one, StatusObserver))


def waits(federation):
    return why_it_waits(status_observer(federation).now())


@pytest.mark.slow
@needs_promtool
def test_a_dead_aggregator_raises_an_alert_until_another_one_finishes_the_run(tmp_path):
    federation = with_sites(tmp_path, experiment={"versions": 2})
    prometheus = Prometheus(federation)
    make_version(federation)
    prometheus.scrape(3)
    prometheus.assert_firing()
    federation.die()
    prometheus.fail_to_scrape(4)
    prometheus.assert_firing("AggregatorIsGone")
    prometheus.fail_to_scrape(25 * 60)
    prometheus.assert_firing("AggregatorIsGone")
    federation.start()
    prometheus.watch(federation, "second:9464")
    make_version(federation)
    assert federation.service.outcome == "finished"
    prometheus.scrape()
    prometheus.fail_to_scrape(180)
    prometheus.assert_firing()


def test_an_aggregator_ends_only_after_its_end_was_scraped(tmp_path):
    federation = with_sites(tmp_path, experiment={"versions": 1})
    prometheus = Prometheus(federation)
    prometheus.metrics.wait_for_scrape()  # nobody reads the metrics, so it does not wait
    prometheus.scrape()
    prometheus.metrics._scrapes[0] -= 60
    prometheus.scrape()
    make_version(federation)
    ending = threading.Thread(target=prometheus.metrics.wait_for_scrape)
    ending.start()
    ending.join(0.5)
    assert ending.is_alive()
    prometheus.scrape()
    ending.join(30)
    assert not ending.is_alive()


@pytest.mark.slow
@needs_promtool
def test_a_site_that_never_connected(tmp_path):
    federation = with_sites(tmp_path, SITES[:2], aggregation={"quorum": 2})
    prometheus = Prometheus(federation)
    for _ in range(3):
        federation.train("north")
        federation.train("south")
        prometheus.scrape(25)
    prometheus.assert_firing("SiteNeverJoined")


@pytest.mark.slow
@needs_promtool
def test_all_sites_are_killed(tmp_path):
    federation = with_sites(tmp_path)
    prometheus = Prometheus(federation)
    make_version(federation)
    assert waits(federation) == ""
    federation.wait(1200)
    # Reports of sites have Unix times, which the federation's clock does not move.
    live = status_observer(federation).now()
    later = live.model_copy(update={"at": live.at + 1200})
    assert why_it_waits(later).startswith("No site has answered for 20 min.")
    prometheus.scrape(26 * 60)
    prometheus.assert_firing("RunStandsStill", "SiteIsSilent")


@needs_promtool
def test_every_training_fails(tmp_path):
    federation = with_sites(tmp_path)
    prometheus = Prometheus(federation)
    prometheus.scrape()
    federation.worker.submit(Envelope(b"left over", "client-update"))
    for site in SITES:
        fail(federation, site)
    prometheus.scrape(2)
    assert "trainings have failed. The last reason: KeyError: 'creatinine'" in waits(federation)
    prometheus.assert_firing("TrainingsFail")


@needs_promtool
def test_somebody_sends_what_cannot_be_read(tmp_path):
    federation = with_sites(tmp_path)
    prometheus = Prometheus(federation)
    prometheus.scrape()
    for number in range(12):
        federation.worker.submit(Envelope(bytes([number]), "client-update"))
    federation.settle()
    prometheus.scrape(2)
    prometheus.assert_firing("Rejects")


@needs_promtool
def test_the_model_is_bad_at_one_site(tmp_path):
    federation = with_sites(tmp_path)
    prometheus = Prometheus(federation)
    make_version(federation)
    for site, accuracy in zip(SITES, (0.92, 0.9, 0.47), strict=True):
        federation.share(site, accuracy=accuracy)
    prometheus.scrape(35)
    prometheus.assert_firing("SiteIsFar")


@pytest.mark.slow
@needs_promtool
def test_the_accuracy_falls(tmp_path):
    federation = with_sites(tmp_path, evaluation={"every_updates": 3})
    prometheus = Prometheus(federation)
    for accuracy in (0.9, 0.6):
        make_version(federation)
        version = federation.coordinator.version
        federation.send_evaluation("evaluator", version, validation_accuracy=accuracy)
        prometheus.scrape(40)
    prometheus.assert_firing("AccuracyFalls")


@needs_promtool
def test_only_a_standby_is_left(tmp_path):
    federation = with_sites(tmp_path)
    prometheus = Prometheus(federation)
    federation.die()
    prometheus.metrics.service = None
    prometheus.scrape(5)
    prometheus.assert_firing("NobodyLeads")


@needs_promtool
def test_a_slow_disk_makes_the_aggregator_the_bottleneck(tmp_path):
    federation = Federation(tmp_path)
    federation.answer()
    prometheus = Prometheus(federation)
    troubles = status_observer(federation).troubles
    for _ in range(25):
        prometheus.metrics.timed("commit", 55.0)
        prometheus.scrape()
    prometheus.assert_firing("AggregatorIsBusy", "NoWorker")
    troubles.timed("commit", 0.9 * PERIOD_S)
    federation.wait(PERIOD_S)
    federation.worker.submit(Envelope(b"waits", "client-update"))
    assert "bottleneck: 1 updates wait, and it works 90% of the time" in waits(federation)


@pytest.mark.slow
def test_scaffold_with_too_many_tensors_is_refused_in_one_line(tmp_path):
    initial = {f"trainable/{n}": np.zeros(1, np.float32) for n in range(MAX_TENSORS)}
    tables = {"aggregation": {"strategy": "scaffold"}, "training": {"optimizer": "sgd"}}
    run = RunContext(Experiment.model_validate(tables), tmp_path, initial=initial)
    service = AggregatorService(run, EmbeddedBroker().aggregator())
    with pytest.raises(UserError, match="40,000 tensors, but a message can contain only 20,000"):
        service.run()
