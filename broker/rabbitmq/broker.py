"""The broker on a RabbitMQ server, 3.10 to 4.x."""

import logging
from pathlib import Path

from fluffle.broker.errors import withholds_updates
from fluffle.broker.rabbitmq.aggregator_port import RabbitMQAggregatorPort
from fluffle.broker.rabbitmq.amqp.base_port import ConnectionSettings
from fluffle.broker.rabbitmq.amqp.broker_url import split_cluster_url
from fluffle.broker.rabbitmq.amqp.error_messages import unsupported_streams
from fluffle.broker.rabbitmq.helper_port import RabbitMQHelperPort
from fluffle.broker.rabbitmq.worker_port import RabbitMQWorkerPort
from fluffle.broker.topology import Topology

_log = logging.getLogger(__name__)
#: A connection ends after two missed heartbeats.
HEARTBEAT_S = 20


class RabbitMQBroker:
    """``Broker`` describes the methods. They raise BrokerUnreachable and AccessRefused."""

    def __init__(
        self,
        url: str,
        federation: str = "fluffle",
        role_name: str | None = None,
        *,
        connect_timeout_s: float = 30.0,
        heartbeat_s: int = HEARTBEAT_S,
    ) -> None:
        """url: amqp:// or amqps://, as for pika. A heartbeat in the URL replaces ``heartbeat_s``.
        federation: the prefix of all names on the server.
        role_name: used in the names of connections, instead of "aggregator" and "worker <id>".
        connect_timeout_s: the time limit for the first connection of each port. Later connections
        are retried without a limit.
        heartbeat_s: a connection that is silent for twice this time is considered dead.
        """
        self._settings = ConnectionSettings(
            url, Topology(federation), role_name, connect_timeout_s, heartbeat_s
        )

    def aggregator(self, folder: Path | None = None) -> RabbitMQAggregatorPort:
        if warning := unsupported_streams(self._settings.url):
            _log.warning(warning)
        port = RabbitMQAggregatorPort(self._settings, folder)
        # AMQP does not tell how many nodes a broker has, so only the URL shows a cluster.
        nodes = len(set(split_cluster_url(self._settings.url)))
        if warning := withholds_updates(port.server_version, nodes):
            _log.warning(warning)
        return port

    def worker(self, worker_id: str, slots: int) -> RabbitMQWorkerPort:
        return RabbitMQWorkerPort(self._settings, worker_id, slots)

    def helper(self) -> RabbitMQHelperPort:
        return RabbitMQHelperPort(self._settings)
