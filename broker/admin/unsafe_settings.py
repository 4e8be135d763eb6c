"""Dangerous settings of a broker, which only its operators can see.

Each quorum queue runs one version of RabbitMQ's code for such queues (*machine version*). This
version can be older than the newest one that the server has. With old versions of this code, queues
have lost confirmed messages (rabbitmq-server #17504), and have failed to deliver other messages
(#15473). If a policy changes a queue, RabbitMQ does not tell the programs that use the queue.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from urllib.parse import quote

from fluffle.base.errors import UserError
from fluffle.broker.admin.management_api import Management
from fluffle.broker.admin.queue_policies import Policies
from fluffle.broker.errors import AccessRefused, BrokerUnreachable, withholds_updates
from fluffle.broker.rabbitmq.amqp.broker_url import parameters_of, split_cluster_url
from fluffle.broker.topology import (
    DELIVERY_LIMIT,
    MODEL_PARTS_MAX_BYTES,
    REJECTED_TTL_S,
    UPDATES_MAX_BYTES,
    Topology,
)

#: The ``consumer-timeout`` that an update needs, in milliseconds: ten times the default of
#: aggregation.hold_s, because the updates of large models stay unacked for longer.
HOLD_MS = 600_000
#: The newest machine version for quorum queues in some releases of RabbitMQ. On a server of another
#: release, the queues' versions are only compared with each other.
_MACHINES = {"4.0": 5, "4.3": 8, "4.4": 9}
#: How many times to read the state of a queue, once a second. By default, a broker checks its
#: queues every five seconds.
_LOOKS = 7

#: Receives a policy's value, and returns why this value is dangerous; None if it is not.
_Rule = Callable[[Any], str | None]


def _always(why: str) -> _Rule:
    return lambda value: why


def _below(least: float, why: str) -> _Rule:
    # A negative number, such as delivery-limit = -1, means that there is no limit.
    return lambda value: why if isinstance(value, (int, float)) and 0 <= value < least else None


def _unless(safe: str, why: str) -> _Rule:
    return lambda value: None if value == safe else why


_DROPS = "the broker drops messages that nobody has received within this time"
_LOSES: dict[str, _Rule] = {
    "message-ttl": _always(_DROPS),
    "expires": _always(
        "if nobody uses the queue for this time, the broker deletes the queue and its messages"
    ),
}
_WORK: dict[str, _Rule] = {
    **_LOSES,
    "delivery-limit": _below(
        DELIVERY_LIMIT,
        "the broker drops a message after fewer than 20 failed deliveries",
    ),
    "consumer-timeout": _below(
        HOLD_MS, "the aggregator may need more time before it acks an update (aggregation.hold_s)"
    ),
}
_REFUSES = "when the queue is full, the broker refuses updates, and workers must wait"
#: The rules for queues of updates. A full queue must refuse updates (``x-overflow``), but the key
#: ``overflow`` of a policy can change that.
_UPDATES: dict[str, _Rule] = {
    **_WORK,
    "overflow": _unless(
        "reject-publish",
        "when the queue is full, the broker drops updates that it has already confirmed",
    ),
    "max-length": _always(_REFUSES),
    "max-length-bytes": _below(UPDATES_MAX_BYTES, _REFUSES),
}
_TURNS = _always("when the queue is full, turns are lost")


def api_of(url: str) -> str:
    """Returns the usual URL of this broker's management API."""
    broker = parameters_of(split_cluster_url(url)[0])
    user = getattr(broker.credentials, "username", "")
    password = getattr(broker.credentials, "password", "")
    host = f"[{broker.host}]" if ":" in broker.host else broker.host
    scheme, port = ("http", 15672) if broker.ssl_options is None else ("https", 15671)
    return f"{scheme}://{quote(user, safe='')}:{quote(password, safe='')}@{host}:{port}"


def find_unsafe_settings(management: Management, federation: str, vhost: str) -> list[str]:
    """Returns one line for each dangerous setting that was found, with the remedy.

    Raises: AccessRefused, BrokerUnreachable, UserError.
    """
    names = Topology(federation)
    place = quote(vhost, safe="")
    overview = management.read("overview") or {}
    release = ".".join(str(overview.get("rabbitmq_version", "")).split(".")[:2])
    nodes = management.read("nodes") or []
    warnings = [*old_cluster(release, len(nodes)), *_alarms(nodes)]
    if warning := withholds_updates(release, len(nodes)):
        warnings.append(warning)
    warnings += _flags(management.read("feature-flags") or [])
    policies = Policies(management, place)
    machines: dict[str, int] = {}
    for queue in (*names.shared, names.parts, names.model_parts):
        state = _settled(management, f"queues/{place}/{queue.name}")
        rules = _rules(names, queue.name)
        if state is None:  # this queue does not exist until an aggregator leads
            warnings += _policies(queue.name, policies.on_queue(queue), rules)
            continue
        warnings += _policies(queue.name, state, rules)
        warnings += _replicas(queue.name, state, len(nodes))
        for member in _replica_status(management, f"{place}/{queue.name}"):
            version = member.get("Machine Version")
            if isinstance(version, int):
                machines[f"{queue.name} on {member.get('Node Name')}"] = version
    warnings += old_machines(machines, release)
    for exchange in names.exchanges:
        policy = policies.on_exchange(exchange)
        if "alternate-exchange" in policy.get("definition", {}):
            warnings.append(
                f"policy {policy['name']} gives {exchange} an alternate exchange: messages that no "
                "queue receives go there, and Fluffle counts them as sent"
            )
    return warnings


def _settled(management: Management, queue: str) -> dict[str, Any] | None:
    """Returns the API's data on a queue, after the broker has checked all replicas.

    For a new queue, the API lists the replicas at once. But it takes a few seconds until the API
    shows which of them work.
    """
    state: dict[str, Any] | None = None
    for _ in range(_LOOKS):
        state = management.read(queue)
        if state is None or not _missing(state):
            break
        time.sleep(1)
    return state


def _missing(state: Mapping[str, Any]) -> list[str]:
    """Returns the nodes whose replica does not work."""
    return sorted({*(state.get("members") or [])} - {*(state.get("online") or [])})


def _replica_status(management: Management, queue: str) -> list[dict[str, Any]]:
    try:
        return management.read(f"queues/quorum/{queue}/status") or []
    except AccessRefused, BrokerUnreachable:
        raise
    except UserError:  # servers before 3.13 lack this page, and so do streams
        return []


def _rules(names: Topology, queue: str) -> dict[str, _Rule]:
    if queue in (names.updates.name, names.parts.name):
        return _UPDATES
    if queue == names.assignments.name:
        return {**_WORK, "max-length": _TURNS, "max-length-bytes": _TURNS}
    if queue in (names.latest_model.name, names.model_parts.name):
        rules = {**_LOSES, "max-age": _always("workers that start late cannot get older models")}
        if queue == names.model_parts.name:
            deleted = "parts of a large model may be deleted before all workers have read them"
            rules["max-length-bytes"] = _below(MODEL_PARTS_MAX_BYTES, deleted)
        return rules
    if queue == names.rejected.name:  # Fluffle's own limit is a week
        return {**_LOSES, "message-ttl": _below(REJECTED_TTL_S * 1000, _DROPS)}
    return {}


def _alarms(nodes: list[dict[str, Any]]) -> Iterator[str]:
    for node in nodes:
        for alarm, resource in (("mem_alarm", "memory"), ("disk_free_alarm", "disk")):
            if node.get(alarm):
                name = node.get("name")
                yield f"{name} has no {resource} left, so the broker accepts no messages"


def _flags(flags: list[dict[str, Any]]) -> Iterator[str]:
    off = [
        str(flag["name"])
        for flag in flags
        if flag.get("state") == "disabled" and flag.get("stability") == "stable"
    ]
    if off:
        yield (
            f"these feature flags are off: {', '.join(off)}. When all nodes run the new release, "
            "run rabbitmqctl enable_feature_flag all"
        )


def _policies(queue: str, state: Mapping[str, Any], rules: Mapping[str, _Rule]) -> Iterator[str]:
    effective = state.get("effective_policy_definition") or {}
    named = " and ".join(str(state[k]) for k in ("policy", "operator_policy") if state.get(k))
    for key, value in effective.items() if isinstance(effective, dict) else ():
        if key in rules and (why := rules[key](value)) is not None:
            yield f"policy {named} sets {key} = {value} on {queue}: {why}"


def _replicas(queue: str, state: Mapping[str, Any], nodes: int) -> Iterator[str]:
    members = state.get("members") or []
    missing = _missing(state)
    copies = min(3, nodes)
    if members and len(members) < copies:
        yield (
            f"{queue} has only {len(members)} of {copies} copies. If the nodes with these copies "
            "fail, the queue is lost: run rabbitmq-queues grow NODE all, or for streams "
            "rabbitmq-streams add_replica"
        )
    elif missing:
        yield f"{queue} has no working replica on {', '.join(missing)}"


def old_cluster(release: str, nodes: int) -> list[str]:
    """Returns a warning for a cluster of an old release, because one failed node can stop it."""
    if nodes < 2 or not release.startswith("3."):
        return []
    line = (
        f"this broker has {nodes} nodes of RabbitMQ {release}. If one of these nodes fails, the "
        "broker may stop confirming models until the queue latest-model is deleted. Upgrade "
        "RabbitMQ to 4.3.1 or later"
    )
    return [line]


def old_machines(machines: Mapping[str, int], release: str) -> list[str]:
    """Returns a warning if any quorum queue still uses an old version of RabbitMQ's code for
    these queues (its *machine version*).

    machines: the machine version of each replica, by queue and node.
    """
    newest = max([_MACHINES.get(release, 0), *machines.values()])
    old = [f"{name} ({version})" for name, version in machines.items() if version < newest]
    if not old:
        return []
    line = (
        f"these quorum queues have an old machine version (the newest is {newest}): "
        f"{', '.join(old)}. Confirmed messages may be lost (rabbitmq-server #17504): enable all "
        "feature flags, then restart the nodes one after the other"
    )
    return [line]
