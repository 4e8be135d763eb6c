"""A round among sites, while the aggregator's own network is silent."""

from contextlib import closing

import pytest

from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from tests.aggregator.scripted_sites import SiteFederation

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]


@pytest.mark.nightly
def test_a_round_drops_no_site_while_the_aggregator_hears_nothing(
    tmp_path, rabbit, proxy, ports, until
):
    class BehindProxy(SiteFederation):
        def start(self):
            self.broker = RabbitMQBroker(proxy.url, rabbit.topology.federation)
            super().start()
            self.worker = ports.worker(rabbit.broker)

    def settles(is_true):
        until(lambda: run.settle() or is_true())

    run = BehindProxy(tmp_path, "ab", mode="cohort")
    with closing(run.port), closing(run.service):
        run.coordinator.on_joined("b", run.now)
        run.train("a")
        settles(lambda: run.coordinator.buffer.size == 1)
        proxy.swallow()
        until(lambda: not run.port.hears())
        run.wait(600)
        assert run.coordinator.version == 0
        proxy.reset()
        until(run.port.hears)
        run.train("b")
        settles(lambda: run.coordinator.version == 1)
        assert run.coordinator.updates == 2
