"""Updates of 0.9.0 that wait on the broker while the centre is upgraded."""

import json
from contextlib import closing
from pathlib import Path

import pika
import pytest

import fluffle as fl
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from tests.archives import untar
from tests.cli import says
from tests.node import Node

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]


def put_back(node: Node, federation: str) -> None:
    """Publish the stored messages with their own properties, each as the user who has sent it."""
    with closing(RabbitMQBroker(node.url, federation).aggregator()) as port:
        assert port.lead(60)  # declares the queues
    parts = Topology(federation).parts
    node.ctl("add_user", "lab-1", "word")
    node.ctl("set_permissions", "-p", "/", "lab-1", ".*", ".*", ".*")
    of_site = f"amqp://lab-1:word@{node.url.rpartition('@')[2]}"
    for number, message in enumerate(json.loads(Path("messages.json").read_text())):
        properties = pika.BasicProperties(**message["properties"])
        assert "protocol" not in properties.headers
        url = of_site if properties.user_id == "lab-1" else node.url
        with closing(pika.BlockingConnection(pika.URLParameters(url))) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare(parts.name, durable=True, arguments=dict(parts.arguments))
            body = Path(f"bodies/{number}").read_bytes()
            channel.basic_publish("", f"{federation}.{message['queue']}", body, properties, True)


@pytest.mark.parametrize("sample", ["whole", "in-parts"])
def test_they_count_without_a_word_about_releases(
    sample: str,
    server: Node,
    federation: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    said: list[str],
) -> None:
    # Given a run at version 0, for which two workers and a site have added 1, 2 and 3
    untar(Path(__file__).parent / "89be8c91/queued.tar.gz", tmp_path)
    monkeypatch.chdir(tmp_path / sample)
    put_back(server, federation)
    # When the aggregator continues it, and nobody trains
    place = ("--broker", server.url, "--federation", federation)
    shown = says("aggregator", "experiment.toml", "--out", "run", *place)
    # Then
    run = fl.load("run")
    assert sorted(run.updates.client) == ["0", "1", "lab-1"]
    assert (run.weights()["trainable/w"] == 2).all()
    assert run.verify()
    assert "0.9.0" not in " ".join([shown, *said])
