"""Observers learn of a version only after the leader has stored it, or published it."""

from pathlib import Path

from fluffle.aggregator.coordinator.effects import Effect, MakeVersion, Publish
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker.embedded import EmbeddedBroker
from tests.aggregator.answering_worker import clients, experiment


def test_an_observer_finds_the_result_of_each_effect(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    stored, published = [], []

    class Looking(Observer):
        def after(self, effect: Effect) -> None:
            if isinstance(effect, MakeVersion):
                with open_ledger(tmp_path) as ledger:
                    stored.append((effect.version, ledger.latest_version()))
            elif isinstance(effect, Publish) and not effect.model.asks_for_weights:
                newest = team.port.newest_model()
                published.append((effect.model.version, newest and newest.headers["version"]))

    run = RunContext(experiment(), tmp_path)
    service = AggregatorService(run, broker.aggregator(), observers=[Looking()])
    with clients(broker) as team:
        assert service.run() == "finished"
    assert stored == [(version, version) for version in range(11)]
    assert {stored[0], stored[-1]} < {*published} <= {*stored}
