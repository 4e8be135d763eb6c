"""A leader, and a worker that reaches the broker through a proxy."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np
import pytest

from fluffle.base.sizes import MIB
from fluffle.broker import Envelope
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp
from fluffle.schemas.messages import model_order
from tests.broker.conftest import PATIENCE_S, STARTED

RUN = RunStamp(run_id="run", run_started=STARTED, epoch=1)
SIZE = 2 * MIB
TASK = f"""
import numpy as np
from fluffle import ArrayTask

class Plain(ArrayTask):
    def weights(self):
        return {{"w": np.zeros({SIZE // 4}, np.float32)}}
    def train(self, weights, client, rng, state):
        return {{"w": weights["w"] + 1}}, 10, {{}}, None
    def evaluate(self, weights):
        return {{"loss": 1.0}}
"""
TABLES = {
    "task": {"name": "plain.py:Plain", "clients": 2},
    "participation": {"residents": ["far"], "identity": "none"},
}
PLAN = Plan.of(Experiment.model_validate(TABLES), "delta")


def version(number, size=SIZE, plan=PLAN, **fields):
    tensors = {"trainable/w": np.random.default_rng(number).random(size // 4, np.float32)}
    return Envelope.of(GlobalModel(run=RUN, version=number, plan=plan, tensors=tensors, **fields))


@pytest.fixture
def leader(rabbit, ports, tmp_path, monkeypatch):
    (tmp_path / "plain.py").write_text(TASK)
    monkeypatch.setenv("FLUFFLE_TASK", str(tmp_path))
    port = ports.leader(rabbit.broker)
    port.consume(8)
    return port


@pytest.fixture
def far(proxy, leader, ports, rabbit, federation, until):
    """A worker's port behind the relay."""
    port = ports.worker(RabbitMQBroker(proxy.url, federation))
    until(lambda: port._publisher.takes_parts(rabbit.topology.parts.route))
    return port


@pytest.fixture
def announce(leader, far, until):
    def publish(model):
        leader.publish_model(model)
        until(
            lambda: (
                (new := far.newest_model())
                and model_order(new.headers) == model_order(model.headers)
            )
        )

    return publish


@contextmanager
def running(service):
    with ThreadPoolExecutor(1) as threads:
        ended = threads.submit(service.run)
        try:
            yield
        finally:
            service.stop()
            ended.result()


def answer(leader):
    while (delivery := leader.receive(PATIENCE_S)).is_event:
        pass
    leader.ack([delivery])
    return delivery.envelope.message()
