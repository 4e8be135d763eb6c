"""RabbitMQ's consumer timeout: how long a consumer may hold a message without an ack.

If a training takes longer than this timeout, the broker also gives the turn to another worker, and
one of the two trainings is wasted. From RabbitMQ 3.12 on, our queue of turns has its own timeout
(``fluffle.broker.topology.TURN_TIMEOUT_S``). Older servers use only their ``consumer_timeout``, by
default 30 minutes, and clients cannot read this setting
(https://www.rabbitmq.com/docs/consumers#acknowledgement-timeout).
"""

import logging
import re

from fluffle.broker import AggregatorPort
from fluffle.broker.rabbitmq.amqp.base_port import Port
from fluffle.broker.topology import TURN_TIMEOUT_S
from fluffle.schemas import Experiment

_log = logging.getLogger(__name__)

#: RabbitMQ's default timeout in seconds, which the rabbitmq.conf beside this file also sets.
DEFAULT_S = 1800.0
#: From this version on, each queue can have its own timeout.
_OF_QUEUES = (3, 12)


def required_timeout_s(experiment: Experiment) -> float:
    """Returns the ``consumer_timeout`` in seconds that all turns and updates of a run need."""
    return max(_turn_s(experiment), experiment.aggregation.hold_s)


def timeout_setting_ms(needed: float) -> str:
    """Returns ``consumer_timeout`` for rabbitmq.conf, in milliseconds: 10 % more than needed."""
    return str(round(max(DEFAULT_S, 1.1 * needed) * 1000))


def timeout_warning(experiment: Experiment, version: str) -> str | None:
    """Returns a warning if a server's ``consumer_timeout`` may be too short for this experiment;
    otherwise None.

    version: the server's version, such as "3.10.8". If the text is not a version, a new server is
    assumed.
    """
    turn_s = _turn_s(experiment)
    hold_s = experiment.aggregation.hold_s
    allowed_s = TURN_TIMEOUT_S if _version(version) >= _OF_QUEUES else DEFAULT_S
    if turn_s > allowed_s:
        key = "participation.assignment_deadline_s"
        unacked_s = turn_s
        consequence = (
            "If a training takes longer, the broker gives the turn to another worker, which "
            "repeats it"
        )
    elif hold_s > DEFAULT_S:
        key = "aggregation.hold_s"
        unacked_s = hold_s
        allowed_s = DEFAULT_S
        consequence = "After this time, the broker delivers the updates again"
    else:
        return None
    return (
        f"{key} is {unacked_s:g} s, but by default RabbitMQ {version} waits only "
        f"{allowed_s:g} s for the ack of a message. {consequence}. To allow more time, set "
        f"consumer_timeout = {timeout_setting_ms(required_timeout_s(experiment))} in rabbitmq.conf"
    )


def warn_if_too_short(experiment: Experiment, port: AggregatorPort) -> None:
    """If the port is connected to RabbitMQ, log the ``timeout_warning`` for its server."""
    if isinstance(port, Port) and (warning := timeout_warning(experiment, port.server_version)):
        _log.warning(warning)


def _turn_s(experiment: Experiment) -> float:
    """Returns the longest time of a turn in seconds; 0 if only sites train, which take no turns."""
    return experiment.longest_turn_s if experiment.task.clients else 0.0


def _version(text: str) -> tuple[int, ...]:
    match = re.match(r"(\d+)\.(\d+)", text)
    return (int(match[1]), int(match[2])) if match else _OF_QUEUES
