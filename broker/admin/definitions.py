"""Definitions: users, permissions and limits of a federation, in RabbitMQ's file format.

https://www.rabbitmq.com/docs/definitions; passwords are salted hashes, as in
https://www.rabbitmq.com/docs/passwords.
"""

import base64
import hashlib
import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal

from fluffle.base.sizes import MIB
from fluffle.broker.admin.permissions import Rights
from fluffle.broker.topology import (
    ANY_SITE,
    MAX_FEDERATIONS,
    REJECTED_TTL_S,
    UPDATES_MAX_BYTES,
    Topology,
)

#: In each federation, a site has two connections, and up to four while it reconnects.
SITE_LIMITS = {"max-connections": 4 * MAX_FEDERATIONS, "max-channels": 16 * MAX_FEDERATIONS}


@dataclass(frozen=True)
class QueuePolicy:
    """Limits that the broker applies to queues with certain names, whoever declares the queue."""

    name: str
    pattern: str
    limits: Mapping[str, int | str]
    priority: int = 0
    #: operator_policy: a limit that ordinary policies cannot loosen. policy: an ordinary policy.
    kind: Literal["operator_policy", "policy"] = "operator_policy"


def policies_of(federations: Sequence[str]) -> list[QueuePolicy]:
    """Returns the limits of queues that workers and sites may declare themselves."""
    policies = []
    for federation in federations:
        name = re.escape(federation)
        mailboxes = rf"^{name}\.worker\..*$"
        # A mailbox holds one model. The policy also limits queues that a user declares with other
        # arguments. Unused queues are deleted.
        one_model = {"max-length": 1, "expires": 600_000}
        # RabbitMQ does not apply a policy to a stream if the policy has a key that streams lack. So
        # streams have their own policy, with a lower priority. A stream always keeps its last
        # segment, and the user who declares a stream could choose a very large segment size. Only
        # an ordinary policy can limit this size, and sites may not make policies.
        short_stream: dict[str, int | str] = {
            "stream-max-segment-size-bytes": 4 * MIB,
            "max-age": "1m",
        }
        # An event has a hundred bytes. The limit keeps longer messages from filling the disk.
        few_bytes = {"max-length-bytes": 16 * MIB}
        # Copies of rejected messages expire. Messages that the broker dead-letters do not.
        one_week = {"message-ttl": int(REJECTED_TTL_S * 1000)}
        # The slots of a worker may all wait for a state at the same time.
        many_bytes = {"max-length-bytes": UPDATES_MAX_BYTES}
        policies += [
            QueuePolicy(f"{federation}-mailboxes", mailboxes, one_model, priority=1),
            QueuePolicy(f"{federation}-streams", mailboxes, few_bytes),
            QueuePolicy(f"{federation}-streams", mailboxes, short_stream, kind="policy"),
            QueuePolicy(f"{federation}-states", rf"^{name}\.states\..*$", many_bytes),
            QueuePolicy(f"{federation}-events", rf"^{name}\.events$", few_bytes),
            QueuePolicy(f"{federation}-rejected", rf"^{name}\.updates\.rejected$", one_week),
        ]
    return policies


def definitions_of(
    federations: Sequence[str],
    vhost: str,
    rights: Mapping[str, Rights],
    passwords: Mapping[str, str],
    *,
    sites: Collection[str] = (),
    declared: bool = False,
) -> dict[str, Any]:
    """Returns a RabbitMQ definitions file with these users and passwords. ``admin`` may open
    RabbitMQ's UI.

    passwords: the password by user. A user with an empty password can log in only with a
    certificate.
    sites: the users that get ``SITE_LIMITS`` and a site's mark.
    declared: whether the file also has the exchanges, queues and bindings. The file needs these
    objects if only the broker's operators may declare queues.
    """
    tables = site_marks(federations, vhost, sites) if sites else {}
    for federation in federations if declared else ():
        topology = declared_topology(Topology(federation), vhost, "helper" in rights)
        for kind, entries in topology.items():
            tables.setdefault(kind, []).extend(entries)
    return tables | {
        "vhosts": [{"name": vhost}],
        "users": [
            {
                "name": name,
                "password_hash": hash_of(passwords[name]) if passwords[name] else "",
                "hashing_algorithm": "rabbit_password_hashing_sha256",
                "tags": "administrator" if name == "admin" else "",
                **({"limits": SITE_LIMITS} if name in sites else {}),
            }
            for name in rights
        ],
        "permissions": [
            {"user": name, "vhost": vhost, **asdict(user_rights)}
            for name, user_rights in rights.items()
        ],
        "policies": [
            {"vhost": vhost, "name": policy.name, **_value(policy)}
            for policy in policies_of(federations)
            if policy.kind == "policy"
        ],
        "parameters": [
            {"vhost": vhost, "component": policy.kind, "name": policy.name, "value": _value(policy)}
            for policy in policies_of(federations)
            if policy.kind == "operator_policy"
        ],
    }


def site_marks(federations: Sequence[str], vhost: str, sites: Collection[str]) -> dict[str, Any]:
    """Returns the definitions by which an aggregator knows that these users are sites."""
    names = [*sites, ANY_SITE]
    marks = [Topology(federation).site_mark(name) for federation in federations for name in names]
    return {"exchanges": [_exchange(mark, vhost, "direct") for mark in marks]}


def _exchange(name: str, vhost: str, kind: str) -> dict[str, Any]:
    return {
        "name": name,
        "vhost": vhost,
        "type": kind,
        "durable": True,
        "auto_delete": False,
        "internal": False,
        "arguments": {},
    }


def _value(policy: QueuePolicy) -> dict[str, Any]:
    return {
        "pattern": policy.pattern,
        "apply-to": "queues",
        "priority": policy.priority,
        "definition": dict(policy.limits),
    }


def declared_topology(names: Topology, vhost: str, helper: bool = False) -> dict[str, Any]:
    """Returns the federation's exchanges, queues and bindings, as tables of a definitions file.

    helper: include the queues between an aggregator and the helper of secure aggregation.
    """
    # These queues are useful, but not necessary for runs with small models.
    optional = [names.status, names.ledger, names.parts, names.model_parts, names.turn_parts]
    optional.append(names.request_parts)
    exchanges = {**names.exchanges, names.states: "direct", names.replies: "direct"}
    if helper:
        optional += [names.unmask, names.masks]
        exchanges[names.helper] = "direct"
    optional_bindings = [(queue.exchange, queue.name, queue.key) for queue in optional]
    return {
        "exchanges": [_exchange(name, vhost, kind) for name, kind in exchanges.items()],
        "queues": [
            {
                "name": queue.name,
                "vhost": vhost,
                "durable": True,
                "auto_delete": False,
                "arguments": dict(queue.arguments),
            }
            for queue in (*names.shared, *optional, names.to_sites, names.from_sites)
        ],
        "bindings": [
            {
                "source": exchange,
                "vhost": vhost,
                "destination": queue,
                "destination_type": "queue",
                "routing_key": key,
                "arguments": {},
            }
            for exchange, queue, key in (
                *names.bindings,
                *optional_bindings,
                *names.letter_bindings,
            )
        ],
    }


def hash_of(password: str) -> str:
    """Returns the hash that RabbitMQ stores for a password."""
    salt = secrets.token_bytes(4)
    return base64.b64encode(salt + hashlib.sha256(salt + password.encode()).digest()).decode()
