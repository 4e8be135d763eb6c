"""Experiments whose turns a broker may take back while they are trained are told of."""

from contextlib import ExitStack, closing
from typing import Any

import pytest

from fluffle.broker import Envelope
from fluffle.broker.admin.consumer_timeout import (
    required_timeout_s,
    timeout_setting_ms,
    timeout_warning,
    warn_if_too_short,
)
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Experiment
from tests.node import Node

LONG = Experiment.model_validate({"participation": {"assignment_deadline_s": 7200.0}})
SITES = {
    "task": {"clients": 0},
    "participation": {"residents": ["a"], "assignment_deadline_s": 7200.0},
}


@pytest.mark.parametrize(
    ("version", "tables", "said"),
    [
        ("3.10.8", {}, None),
        ("3.10.8", {"participation": {"assignment_deadline_s": 1800.0}}, None),
        ("3.11.2", {"participation": {"assignment_deadline_s": 7200.0}}, "deadline_s is 7200 s"),
        ("3.12.0", {"participation": {"assignment_deadline_s": 7200.0}}, None),
        ("4.3.6", {"participation": {"assignment_deadline_s": 7200.0}}, None),
        ("4.3.6", {"participation": {"assignment_deadline_s": 1e6}}, "deadline_s is 1e+06 s"),
        ("4.3.6", {"aggregation": {"hold_s": 3600.0}}, "hold_s is 3600 s"),
        ("3.10.8", SITES, None),  # sites take no turns
    ],
)
def test_what_outlasts_a_server_is_said(
    version: str, tables: dict[str, Any], said: str | None
) -> None:
    experiment = Experiment.model_validate(tables)
    warning = timeout_warning(experiment, version)
    if said is None:
        assert warning is None
    else:
        assert warning is not None
        assert said in warning
        # And the setting that is asked for is long enough
        assert timeout_setting_ms(required_timeout_s(experiment)) in warning
        assert int(timeout_setting_ms(required_timeout_s(experiment))) > 1000 * required_timeout_s(
            experiment
        )


def test_the_log_names_the_server_that_a_run_would_outlast(
    rabbitmq: Node, federation: str, said: list[str]
) -> None:
    with closing(RabbitMQBroker(rabbitmq.url, federation).aggregator()) as port:
        assert port.lead(20)
        for hold_s in (60.0, 3600.0):
            warn_if_too_short(Experiment.model_validate({"aggregation": {"hold_s": hold_s}}), port)
        (line,) = (line for line in said if "consumer_timeout" in line)
        assert f"hold_s is 3600 s, but by default RabbitMQ {port.server_version} waits" in line


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_turn_outlasts_the_servers_timeout_where_queues_have_their_own(
    rabbitmq: Node, federation: str
) -> None:
    with closing(RabbitMQBroker(rabbitmq.url, federation).aggregator()) as port:
        assert port.lead(20)
        if timeout_warning(LONG, port.server_version):
            pytest.skip(f"RabbitMQ {port.server_version} knows one timeout for all queues")
    # Given a server that takes unacked messages back after five seconds (it looks once a minute),
    # and a worker that trains for longer than that
    with Node(settings={"consumer_timeout": "5000"}) as node, ExitStack() as stack:
        broker = RabbitMQBroker(node.url)
        leader = broker.aggregator()
        stack.callback(leader.close)
        assert leader.lead(20)
        leader.assign([Envelope(b"turn")], 600)
        worker, other = (broker.worker(name, 1) for name in ("w", "other"))
        stack.callback(worker.close)
        stack.callback(other.close)
        (held,) = filter(None, (port.receive_assignment(10) for port in (worker, other)))
        # Then nobody else gets its turn
        assert other.receive_assignment(65) is None
        assert worker.receive_assignment(1) is None
        assert held.delivery_count == 0
