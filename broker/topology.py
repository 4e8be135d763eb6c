"""The names, arguments and properties that Fluffle uses on RabbitMQ (docs/architecture.md).

Arguments are constants of the protocol: if a queue exists with other arguments, RabbitMQ answers
406. If an earlier release declared a queue with fewer arguments (``Queue.earlier``), the leader
uses the queue as it is, or deletes it and makes it again. This module uses nothing that is
deprecated in RabbitMQ 4, such as the global QoS. RabbitMQ 3.10 is sufficient: it stores newer
arguments (``x-consumer-…timeout``) and ignores them.

Messages that must not be lost are persistent and mandatory, and the broker confirms each one. The
property ``user_id`` names the sender.
"""

import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from fluffle.base.errors import UserError, printable
from fluffle.base.sizes import MIB

#: In how many federations one site can take part.
MAX_FEDERATIONS = 4
#: The name in the mark that shows that a federation has sites. No site can have this name.
ANY_SITE = "*"
#: How often a message may return to its queue. After that, the broker dead-letters it.
DELIVERY_LIMIT = 20
#: How many times a person may read a rejected message before the broker deletes it: so many that
#: there is practically no limit.
LOOKS = 1_000_000
#: The largest total size of waiting updates. A full queue refuses updates, and senders wait.
UPDATES_MAX_BYTES = 4 * 1024 * MIB
#: How long a worker may hold a turn. This limit can be long, because the coordinator sets the
#: actual deadlines, and the connection of a dead worker ends. RabbitMQ 3.12 and later uses this
#: time instead of its own ``consumer_timeout``.
TURN_TIMEOUT_S = 7 * 24 * 3600
#: If a node dies, RabbitMQ 4.3 waits for this time, in seconds, before it gives the unacked
#: messages of the node's consumers to other consumers. Servers before 4.3 do not wait.
GIVEN_BACK_S = 5
#: A probe for the leader's lock expires after this time, in seconds.
PROBE_TTL_S = 10
#: If a leader's node dies, another aggregator leads after this time, in seconds.
LEAD_GIVEN_BACK_S = 2
#: The largest total size of rejected messages. The newest rejected messages are kept.
REJECTED_MAX_BYTES = 2 * 1024 * MIB
#: How long rejected messages are kept. Each copy has its own expiration, because the arguments of
#: an existing queue cannot change.
REJECTED_TTL_S = 7 * 24 * 3600.0
#: How many requests to a helper may wait, and how many of its answers. If a request or an answer is
#: lost, it is sent again.
HELPER_MAX_LENGTH = 64
EVENTS_MAX_LENGTH = 10_000
EVENTS_TTL_S = 60
#: The size of the log of a run on several hosts. The log contains a copy of the run folder, and the
#: later changes.
LEDGER_MAX_BYTES = 4 * 1024 * MIB
#: The size of the stream with the parts of models that are too large for one message. The stream
#: keeps the newest few models.
MODEL_PARTS_MAX_BYTES = 4 * 1024 * MIB
#: The same for turns. All large turns that wait for a worker must fit into this size.
TURN_PARTS_MAX_BYTES = 4 * 1024 * MIB

#: Routing keys. If a queue has no other key, its key is the last part of its name.
UPDATES = "updates"
EVENTS = "events"
REJECTED = "rejected"
STORE = "latest-model"

#: An exchange and a routing key: where messages are published.
Route = tuple[str, str]


@dataclass(frozen=True)
class Queue:
    """A queue of the federation, and how it is bound: its exchange and key."""

    name: str
    arguments: Mapping[str, Any]
    exchange: str
    key: str = ""
    #: Arguments that may be missing, because earlier releases did not set them.
    newer: tuple[str, ...] = ()
    #: Whether the queue may be deleted and made again if its arguments differ.
    may_be_lost: bool = False

    @property
    def route(self) -> Route:
        """The exchange and key with which messages reach this queue."""
        return self.exchange, self.key

    @property
    def earlier(self) -> dict[str, Any]:
        """The arguments with which an earlier release declared the queue."""
        return {key: value for key, value in self.arguments.items() if key not in self.newer}


@dataclass(frozen=True)
class Topology:
    """The exchanges and queues of one federation on the broker."""

    federation: str = "fluffle"

    def __post_init__(self) -> None:
        """Raises: UserError for a name that is not safe in queues, permissions and logs."""
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", self.federation):
            raise UserError(
                f"--federation {printable(self.federation, 80)}: use letters, digits, dots, _ and "
                "-, at most 64"
            )

    @property
    def global_model(self) -> str:
        """The fanout exchange for new global models."""
        return f"{self.federation}.global-model"

    @property
    def assign(self) -> str:
        """The direct exchange for turns."""
        return f"{self.federation}.assign"

    @property
    def submit(self) -> str:
        """The direct exchange for messages from workers."""
        return f"{self.federation}.submit"

    @property
    def dead_letter(self) -> str:
        """The direct exchange for messages that could not be used."""
        return f"{self.federation}.dead-letter"

    @property
    def exchanges(self) -> Mapping[str, str]:
        """The type of each exchange by name. All exchanges survive a restart of the broker."""
        return {
            self.global_model: "fanout",
            self.assign: "direct",
            self.submit: "direct",
            self.dead_letter: "direct",
        }

    @property
    def latest_model(self) -> Queue:
        """The stream with the newest model, for workers that start later."""
        return self._stream(STORE, self.global_model, 64 * MIB, 16 * MIB, key="")

    @property
    def assignments(self) -> Queue:
        """The work queue for turns of simulated clients. Each turn has its own time limit."""
        arguments = {
            "x-delivery-limit": DELIVERY_LIMIT,
            "x-consumer-timeout": TURN_TIMEOUT_S * 1000,
            "x-consumer-disconnected-timeout": GIVEN_BACK_S * 1000,
        }
        newer = ("x-consumer-timeout", "x-consumer-disconnected-timeout")
        return self._quorum("assignments", self.assign, arguments, newer=newer)

    @property
    def updates(self) -> Queue:
        """The work queue for updates, failures and evaluations."""
        arguments = {
            "x-delivery-limit": DELIVERY_LIMIT,
            "x-dead-letter-exchange": self.dead_letter,
            "x-dead-letter-routing-key": REJECTED,
            "x-dead-letter-strategy": "at-least-once",
            "x-overflow": "reject-publish",
            "x-max-length-bytes": UPDATES_MAX_BYTES,
            "x-consumer-disconnected-timeout": GIVEN_BACK_S * 1000,
        }
        newer = ("x-consumer-disconnected-timeout",)
        return self._quorum(UPDATES, self.submit, arguments, newer=newer)

    @property
    def events(self) -> Queue:
        """Quorum queue for events. A single event may be lost. But if this were a classic queue,
        the whole queue would disappear with its node.
        """
        arguments = {"x-max-length": EVENTS_MAX_LENGTH, "x-message-ttl": EVENTS_TTL_S * 1000}
        return self._quorum(EVENTS, self.submit, arguments, may_be_lost=True)

    @property
    def rejected(self) -> Queue:
        """The quorum queue that receives all messages from the dead-letter exchange. The queue
        stores rejected messages, so that people can read them.

        From RabbitMQ 4.0 on, reading a message counts towards a delivery limit, by default 20. From
        4.3 on, the broker also counts the deliveries before the rejection. With the default limit,
        the first reading could then delete the message.
        """
        arguments = {"x-delivery-limit": LOOKS, "x-max-length-bytes": REJECTED_MAX_BYTES}
        newer = ("x-delivery-limit",)
        return self._quorum("updates.rejected", self.dead_letter, arguments, REJECTED, newer)

    @property
    def parts(self) -> Queue:
        """Work queue for the parts of updates that are too large for one message
        (``fluffle.broker.parts``).

        The leader declares this queue if its user has the permission. Runs with small models do not
        need this queue.
        """
        arguments = {
            "x-delivery-limit": DELIVERY_LIMIT,
            "x-overflow": "reject-publish",
            "x-max-length-bytes": UPDATES_MAX_BYTES,
            "x-consumer-disconnected-timeout": GIVEN_BACK_S * 1000,
        }
        return self._quorum("updates.parts", self.submit, arguments, "parts")

    @property
    def model_parts(self) -> Queue:
        """The stream for parts of models. The leader makes it for the first large model."""
        return self._stream("model-parts", self.assign, MODEL_PARTS_MAX_BYTES, 128 * MIB)

    @property
    def turn_parts(self) -> Queue:
        """The stream for parts of turns. The leader makes it for the first large turn."""
        return self._stream("turn-parts", self.assign, TURN_PARTS_MAX_BYTES, 128 * MIB)

    @property
    def request_parts(self) -> Queue:
        """The stream for the weights that the organiser asks sites to measure. Its first request
        makes it. In ``model_parts``, they would interrupt the downloads of a run.

        RabbitMQ gives rights by name. With the name of the models' exchange, the stream is open to
        exactly those who may read models, also if an earlier release has made their users.
        """
        most = MODEL_PARTS_MAX_BYTES
        return self._stream("global-model", self.assign, most, 128 * MIB, "request-parts")

    @property
    def status(self) -> Queue:
        """The stream with a run's state, which covers at least the last ten minutes. Runs also work
        without it, so it is not in ``shared``.
        """
        return self._stream("status", self.assign, MIB, MIB // 2)

    @property
    def ledger(self) -> Queue:
        """The stream with the changes of a run's ledger, for aggregators on several hosts.

        Only runs with ``--replicate`` have this stream, so it is not in ``shared``.
        """
        return self._stream("ledger", self.assign, LEDGER_MAX_BYTES, 64 * MIB)

    @property
    def to_sites(self) -> Queue:
        """The stream with the organiser's letters. The first letter makes it."""
        return self._stream("to-sites", self.assign, 16 * MIB, 4 * MIB)

    @property
    def from_sites(self) -> Queue:
        """The stream with the sites' letters. It is made together with ``to_sites``."""
        return self._stream("from-sites", self.submit, 64 * MIB, 8 * MIB)

    @property
    def letter_bindings(self) -> tuple[tuple[str, str, str], ...]:
        """The bindings of the streams for letters. The organiser writes bookmarks into both."""
        streams = self.to_sites, self.from_sites
        of_organiser = [(self.assign, stream.name, stream.key) for stream in streams]
        return *of_organiser, (self.submit, self.from_sites.name, self.from_sites.key)

    @property
    def aggregator(self) -> Queue:
        """The queue that decides which aggregator leads: its active consumer is the leader."""
        arguments = {
            "x-single-active-consumer": True,
            "x-max-length": 1,
            "x-overflow": "drop-head",
            "x-message-ttl": PROBE_TTL_S * 1000,
            "x-consumer-disconnected-timeout": LEAD_GIVEN_BACK_S * 1000,
        }
        return self._quorum("aggregator", f"{self.federation}.aggregator", arguments, "probe")

    @property
    def helper(self) -> str:
        """The direct exchange between an aggregator and the helper of secure aggregation."""
        return f"{self.federation}.helper"

    @property
    def unmask(self) -> Queue:
        """The work queue for requests to the helper."""
        return self._of_helper("unmask")

    @property
    def masks(self) -> Queue:
        """The work queue for the helper's answers."""
        return self._of_helper("masks")

    def _of_helper(self, name: str) -> Queue:
        arguments = {
            "x-delivery-limit": DELIVERY_LIMIT,
            "x-max-length": HELPER_MAX_LENGTH,
            "x-consumer-disconnected-timeout": GIVEN_BACK_S * 1000,
        }
        return self._quorum(name, self.helper, arguments)

    @property
    def replies(self) -> str:
        """The direct exchange through which the leader tells a site of a rejection.

        RabbitMQ gives rights by name. With the name of the letters' stream, the exchange is open to
        all sites, also if an earlier release has made their users.
        """
        return self.to_sites.name

    def site_mark(self, user: str) -> str:
        """The exchange whose existence says that this user is a site. It carries no messages.

        RabbitMQ tells an aggregator who has sent a message, but not this user's rights or tags.
        """
        return f"{self.federation}.site.{user}"

    @property
    def states(self) -> str:
        """The direct exchange through which the leader sends a client's state to one worker. Only
        runs whose pooled clients keep a state have it.
        """
        return f"{self.federation}.states"

    def state_queue(self, worker_id: str) -> Queue:
        """The queue in which one worker's connection receives states. Its key is its name."""
        name = f"{self.states}.{worker_id}.{secrets.token_hex(4)}"
        return Queue(name, {"x-queue-type": "classic"}, self.states, name)

    def mailbox(self, worker_id: str) -> Queue:
        """The mailbox of one worker's connection: a queue that keeps only the newest model. When
        the connection ends, the mailbox is deleted.

        The nonce in the name lets a restarted worker connect at once. The old name stays locked
        until the broker notices that the old connection is dead.
        """
        arguments = {"x-queue-type": "classic", "x-max-length": 1, "x-overflow": "drop-head"}
        name = f"{self.federation}.worker.{worker_id}.{secrets.token_hex(4)}"
        return Queue(name, arguments, self.global_model)

    def _quorum(
        self,
        name: str,
        exchange: str,
        arguments: Mapping[str, Any],
        key: str | None = None,
        newer: tuple[str, ...] = (),
        may_be_lost: bool = False,
    ) -> Queue:
        everything = {"x-queue-type": "quorum", **arguments}
        key = name if key is None else key
        return Queue(f"{self.federation}.{name}", everything, exchange, key, newer, may_be_lost)

    def _stream(
        self, name: str, exchange: str, most: int, segment: int, key: str | None = None
    ) -> Queue:
        """Returns a stream. Above ``most`` bytes, the broker deletes its oldest segment, but never
        the last one.
        """
        arguments = {
            "x-queue-type": "stream",
            "x-max-length-bytes": most,
            "x-stream-max-segment-size-bytes": segment,
        }
        return Queue(f"{self.federation}.{name}", arguments, exchange, name if key is None else key)

    @property
    def shared(self) -> tuple[Queue, ...]:
        """All queues that stay when a connection ends. The queues for dead letters come first."""
        return self.rejected, self.updates, self.events, self.assignments, self.latest_model

    @property
    def bindings(self) -> tuple[tuple[str, str, str], ...]:
        """The exchange, the queue and the key of all permanent bindings.

        The stream ``latest_model`` has two bindings: one for models that are sent to all mailboxes,
        and one for a model that is sent only to the stream (``ModelSender.publish``).
        """
        usual = [(queue.exchange, queue.name, queue.key) for queue in self.shared]
        return *usual, (self.assign, self.latest_model.name, STORE)
