"""Predicts which policies RabbitMQ will apply to a queue or exchange that does not exist yet.

For a queue, RabbitMQ compares the patterns of all queue policies with the queue's name. Of the
policies whose pattern matches, the one with the highest priority applies. RabbitMQ chooses one
operator policy in the same way. If both policies set the same key, the smaller value counts. A
policy is ignored if it has a key that this type of queue does not support.

https://www.rabbitmq.com/docs/policies
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from fluffle.broker.admin.management_api import Management
from fluffle.broker.topology import Queue

Policy = Mapping[str, Any]

_OF_CLASSIC = (
    "max-priority",
    "queue-mode",
    "queue-master-locator",
    "ha-mode",
    "ha-params",
    "ha-sync-mode",
    "ha-promote-on-shutdown",
    "ha-promote-on-failure",
)
#: For each type of queue, the policy keys that it does not support.
_LACKS = {
    "quorum": {*_OF_CLASSIC, "max-age", "stream-max-segment-size-bytes", "initial-cluster-size"},
    "stream": {
        *_OF_CLASSIC,
        "expires",
        "message-ttl",
        "max-length",
        "max-in-memory-length",
        "max-in-memory-bytes",
        "overflow",
        "delivery-limit",
        "dead-letter-exchange",
        "dead-letter-routing-key",
        "dead-letter-strategy",
        "target-group-size",
    },
}


class Policies:
    """The policies that RabbitMQ applies to the queues and exchanges of a virtual host."""

    def __init__(self, management: Management, place: str) -> None:
        """place: the virtual host, as in the API's paths. Raises: as ``Management.read``."""
        self._own: list[Policy] = management.read(f"policies/{place}") or []
        self._operators: list[Policy] = management.read(f"operator-policies/{place}") or []

    def on_exchange(self, name: str) -> Policy:
        """Returns the policy that applies to this exchange; empty if there is none."""
        return _first(self._own, name, {"exchanges"}, set())

    def on_queue(self, queue: Queue) -> dict[str, Any]:
        """Returns the policies of this queue, in the form of RabbitMQ's API for queues."""
        kind = str(queue.arguments["x-queue-type"])
        kinds = {"queues", "streams" if kind == "stream" else f"{kind}_queues"}
        ordinary = _first(self._own, queue.name, kinds, _LACKS[kind])
        operators = _first(self._operators, queue.name, kinds, _LACKS[kind])
        effective = dict(ordinary.get("definition", {}))
        for key, value in operators.get("definition", {}).items():
            both_are_limits = isinstance(value, int) and isinstance(effective.get(key), int)
            effective[key] = min(value, effective[key]) if both_are_limits else value
        return {
            "policy": ordinary.get("name"),
            "operator_policy": operators.get("name"),
            "effective_policy_definition": effective,
        }


def _first(policies: Sequence[Policy], name: str, kinds: set[str], lacks: set[str]) -> Policy:
    fitting = (
        policy
        for policy in policies
        if policy["apply-to"] in {"all", *kinds}
        and not lacks.intersection(policy["definition"])
        and _is_in(policy["pattern"], name)
    )
    return max(fitting, key=lambda policy: int(policy["priority"]), default={})


def _is_in(pattern: str, name: str) -> bool:
    try:
        return re.search(pattern, name) is not None
    except re.error:  # a pattern that only Erlang supports
        return False
