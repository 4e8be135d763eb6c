"""A broker of several hosts: they are tried in turn, whichever of them is well."""

import threading
import time
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from fluffle.broker import AccessRefused, BrokerUnreachable
from fluffle.broker.admin.federation_state import inspect_federation
from fluffle.broker.admin.private_server import Node, free_tcp_ports
from fluffle.broker.admin.probe import probe
from fluffle.broker.errors import withholds_updates
from fluffle.broker.rabbitmq.amqp.base_port import ConnectionSettings
from fluffle.broker.rabbitmq.amqp.broker_url import add_url_parameters, split_cluster_url
from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.credentials import Refusals
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from tests.proxy import Proxy

PATIENCE_S = 20.0


@pytest.mark.parametrize(
    ("url", "hosts"),
    [
        ("amqp://u:p@one:5672/v", ["amqp://u:p@one:5672/v"]),
        ("amqp://u:p@one:1,two/v?heartbeat=5", ["u:p@one:1/v", "u:p@two/v"]),
        ("amqps://u:a,b@one,[::1]:2", ["u:a,b@one", "u:a,b@[::1]:2"]),
        ("amqp://u:p@one/v,amqp://w:q@two:3/v", ["u:p@one/v", "w:q@two:3/v"]),
        ("amqp://one,two", ["one", "two"]),
    ],
)
def test_each_host_has_a_url(url: str, hosts: list[str]) -> None:
    found = split_cluster_url(url)
    assert [one.partition("?")[0].partition("://")[2] for one in found] == [
        host.removeprefix("amqp://") for host in hosts
    ]
    assert all(one.endswith("heartbeat=5") for one in found) == ("heartbeat" in url)


def test_files_with_secrets_are_for_every_host(tmp_path: Path) -> None:
    (tmp_path / "pw").write_text("secret")
    found = split_cluster_url(
        add_url_parameters("amqp://u@one,two/v", None, None, None, tmp_path / "pw")
    )
    assert [urlsplit(one).hostname for one in found] == ["one", "two"]
    assert all(one.endswith("pw") for one in found)


@pytest.mark.slow
def test_connections_that_end_at_once_are_made_ever_more_rarely(rabbitmq: Node) -> None:
    # Given something that ends every connection as soon as it is there
    changed, opened = threading.Condition(), []
    hosts = ConnectionSettings(rabbitmq.url, Topology(), None, 1.0, 20).credentials("link")
    link = Link(hosts, "link", lambda error: None, changed, Refusals())

    def end() -> None:
        opened.append(link.connection)
        link.reconnect()

    link.attach(end)
    link.open(PATIENCE_S)
    time.sleep(3)
    link.close()
    # Then the pauses grow: 0.2 s, 0.4 s, 0.8 s, 1.6 s, less up to a half
    assert 2 <= len(opened) <= 6


def test_whom_a_host_refuses_tries_the_next() -> None:
    # Given a link that was connected, and a host whose certificate has expired since
    hosts = ConnectionSettings("amqp://u:p@one,two/v", Topology(), None, 1.0, 20).credentials(
        "link"
    )
    link = Link(hosts, "link", lambda error: None, threading.Condition(), Refusals())
    link._settled.set()
    link._refuse(AccessRefused("the certificate of RabbitMQ at one has expired"))
    assert link.credentials is hosts[1]
    link._loop.close()


def with_hosts(node: Node, *ports: int) -> str:
    """The node's URL with these ports instead of its own."""
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return node.url.replace(f"127.0.0.1:{node.tcp_port}", hosts)


@pytest.mark.rabbitmq
def test_a_host_that_is_down_is_passed_over(rabbitmq: Node, federation: str, ports, model) -> None:
    # Given two hosts of which the first is down
    (dead,) = free_tcp_ports(1)
    url = with_hosts(rabbitmq, dead, rabbitmq.tcp_port)
    broker = RabbitMQBroker(url, federation, connect_timeout_s=PATIENCE_S)
    # Then everybody finds the second
    leader, worker = ports.leader(broker), ports.worker(broker)
    leader.publish_model(model(1))
    assert worker.wait_model(None, PATIENCE_S) is not None
    assert probe(url, federation).federation
    assert inspect_federation(url, federation).led


@pytest.mark.rabbitmq
def test_whose_host_dies_goes_on_at_another(
    rabbitmq: Node, federation: str, ports, model, update
) -> None:
    # Given a leader and a worker at the first of two hosts
    first, second = Proxy(rabbitmq.url), Proxy(rabbitmq.url)
    url = with_hosts(rabbitmq, *(urlsplit(one.url).port or 0 for one in (first, second)))
    broker = RabbitMQBroker(url, federation)
    leader, worker = ports.leader(broker), ports.worker(broker)
    leader.consume(10)
    # When it goes away, and later the second, while the first has come back
    for gone, back in ((first, second), (second, first)):
        back.refuse(False)
        gone.refuse(True)
        gone.reset()
        # Then both go on at the other
        worker.submit(update(f"at {back.url}"))
        delivery = leader.receive(PATIENCE_S)
        assert delivery is not None
        leader.ack([delivery])
        version = 1 if back is second else 2
        leader.publish_model(model(version))
        assert worker.wait_model((0, 0, 0, 0) if version == 1 else None, PATIENCE_S) is not None
    first.close()
    second.close()


@pytest.mark.parametrize("version", ["3.10.8", "4.0.5", "4.1", "4.2.9"])
def test_only_clusters_before_4_3_hold_back_updates(version: str) -> None:
    assert "4.3.1 or later" in withholds_updates(version, 3)
    assert not withholds_updates(version, 1)
    assert not any(withholds_updates(safe, 3) for safe in ("4.3", "4.3.6", "4.10.0", "5.0.0", ""))


@pytest.mark.rabbitmq
def test_only_the_aggregator_of_a_cluster_warns_of_its_release(
    rabbitmq: Node, federation: str, ports, said
) -> None:
    cluster = RabbitMQBroker(
        with_hosts(rabbitmq, rabbitmq.tcp_port, *free_tcp_ports(1)), federation
    )
    ports.leader(RabbitMQBroker(rabbitmq.url, federation))
    ports.worker(cluster)
    assert not any("cluster" in line for line in said)
    warning = withholds_updates(ports.aggregator(cluster).server_version, 2)
    assert "".join(line for line in said if "cluster" in line) == warning


def test_where_no_host_answers_all_of_them_are_named() -> None:
    one, two = free_tcp_ports(2)
    broker = RabbitMQBroker(f"amqp://127.0.0.1:{one},127.0.0.1:{two}/", connect_timeout_s=0.5)
    with pytest.raises(BrokerUnreachable, match=rf"127.0.0.1:{one}, 127.0.0.1:{two}, virtual"):
        broker.worker("w", 1)
