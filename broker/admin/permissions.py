"""Permissions of each role on a RabbitMQ server. Each role has only the permissions that it needs
according to tests on RabbitMQ 3.10.

A user has three permissions. Each one is a regular expression for the names of queues and
exchanges. *configure*: make and delete them. *write*: publish to an exchange, bind a queue. *read*:
consume from a queue (and purge it), bind to an exchange. No role may write to the default exchange,
because this right would allow a user to write to every queue.
"""

import re
from collections.abc import Sequence
from dataclasses import astuple, dataclass

from fluffle.broker.topology import Topology


@dataclass(frozen=True)
class Rights:
    """The rights of a user, in the form of ``rabbitmqctl set_permissions``."""

    configure: str
    write: str
    read: str


def merge_rights(all_of: Sequence[Rights]) -> Rights:
    """Returns rights that include all these rights. A user with several roles needs such combined
    rights, because RabbitMQ stores only one set of rights for each user and virtual host.
    """
    patterns_by_right = zip(*map(astuple, all_of), strict=True)
    return Rights(*("|".join(dict.fromkeys(patterns)) for patterns in patterns_by_right))


#: Names that an aggregator publishes to, declares and binds.
_SHARED = (
    "global-model",
    "latest-model",
    "assign",
    "assignments",
    "updates",
    "events",
    "dead-letter",
    "updates.rejected",
    "updates.parts",
    "model-parts",
    "turn-parts",
)
#: Streams for status displays, for the other hosts of a replicated run, and for letters.
_STREAMS = ("status", "ledger", "to-sites", "from-sites")
#: Queues whose lengths a status display may read. None of these queues has the name of an exchange.
WATCHED = ("assignments", "updates", "updates.rejected", "events")


def aggregator_rights(names: Topology, helper: bool = False) -> Rights:
    """Returns the rights of an aggregator. An aggregator makes all shared queues and exchanges. It
    can publish models and turns, but cannot send updates.

    helper: also send requests to the helper, and read its answers.
    """
    reads = [name for name in _SHARED if name != "updates.rejected"]
    of_helper = ("helper", "unmask", "masks") if helper else ()
    reads_of_helper = [name for name in of_helper if name != "unmask"]
    return Rights(
        _any(names, *_SHARED, *_STREAMS, "submit", "aggregator", "states", *of_helper),
        _any(names, *_SHARED, *_STREAMS, "aggregator", "states", *of_helper),
        _with_site_marks(names, *reads, *_STREAMS, "submit", "aggregator", *reads_of_helper),
    )


def helper_rights(names: Topology) -> Rights:
    """Returns the rights of a helper: read requests and answer them, but read no other messages."""
    return Rights("^$", _any(names, "helper"), _any(names, "unmask"))


def passive_aggregator_rights(names: Topology, helper: bool = False) -> Rights:
    """Returns the rights of an aggregator on a broker where only the operators declare queues.
    The aggregator declares only the queue that decides which aggregator leads.

    The right to write to ``updates.rejected`` has only one use: the aggregator can bind this queue.
    If the aggregator had no right on the queue, RabbitMQ 4.3 would hide the queue from it. If the
    aggregator had the right to read the queue, it could also purge the queue.

    helper: as for ``aggregator_rights``.
    """
    writes = ["global-model", "assign", "dead-letter", "updates.rejected", "aggregator", "states"]
    writes.append("to-sites")
    reads = [
        "global-model",
        "latest-model",
        "assignments",
        "updates",
        "events",
        "submit",
        "aggregator",
        "updates.parts",
        "model-parts",
        "turn-parts",
        *_STREAMS,
    ]
    if helper:
        writes.append("helper")
        reads.append("masks")
    return Rights(
        _any(names, "aggregator"),
        _any(names, *writes),
        _with_site_marks(names, *reads),
    )


def evaluator_rights(names: Topology) -> Rights:
    """Returns the rights of an evaluator: read models and the states of pooled clients, and send
    evaluations, but take no turns.
    """
    return _worker(names, r"evaluator-.*", reads_states=True)


def pool_worker_rights(names: Topology) -> Rights:
    """Returns the rights of an ordinary worker. An ordinary worker reads models, turns and states,
    and sends updates. All ordinary workers share one user.
    """
    return _worker(names, r"worker-.*", "assignments", "turn-parts", reads_states=True)


def site_rights(names: Topology, client: str) -> Rights:
    """Returns the rights of a site. A site reads models and the organiser's letters, and sends
    under its own name. A site cannot read the queue of turns, because the right to read a queue
    also allows purging it.
    """
    return _worker(names, rf"{_literal(client)}\..*", "to-sites")


def monitor_rights(names: Topology) -> Rights:
    """Returns the rights of a user for status displays. The user can read the state of a run and
    the lengths of queues, but cannot change anything.

    The right to write to a queue has only one use: a user can bind the queue to an exchange that
    the user may read. The user for status displays may read no exchange, and so cannot bind any
    queue. RabbitMQ 4.3 would hide a queue from a user without any right on it.
    """
    return Rights("^$", _any(names, *WATCHED), _any(names, "status"))


def admin_rights() -> Rights:
    """Returns an administrator's rights: see everything in RabbitMQ's UI, but change nothing."""
    return Rights("^$", "^$", ".*")


def _worker(names: Topology, mailboxes: str, *more: str, reads_states: bool = False) -> Rights:
    federation = _literal(names.federation)
    own_queues = rf"{'(worker|states)' if reads_states else 'worker'}\.{mailboxes}"
    shared = ["latest-model", "model-parts", "global-model", *more]
    reads = "|".join([own_queues, *shared, *(["states"] if reads_states else [])])
    return Rights(
        rf"^{federation}\.{own_queues}$",
        rf"^{federation}\.({own_queues}|submit)$",
        rf"^{federation}\.({reads})$",
    )


def _with_site_marks(names: Topology, *parts: str) -> str:
    """RabbitMQ 4.3 would hide a site's mark from a user without any right on it."""
    return rf"{_any(names, *parts)}|^{_literal(names.site_mark(''))}[^.]+$"


def _any(names: Topology, *parts: str) -> str:
    return rf"^{_literal(names.federation)}\.({'|'.join(_literal(part) for part in parts)})$"


def _literal(text: str) -> str:
    return re.escape(text).replace(r"\-", "-")  # a hyphen needs no escape
