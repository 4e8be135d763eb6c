"""A view of a federation on RabbitMQ: what its aggregator publishes, and its queues.

The view only reads: it declares, consumes and sends nothing. If the broker is not reachable, the
view reports this and keeps trying to connect.
"""

import threading
import time
from functools import partial
from typing import Any

from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import ChannelClosedByBroker
from pika.spec import Basic, BasicProperties

from fluffle.aggregator.ledger.run_life import life_of
from fluffle.broker import AccessRefused
from fluffle.broker.admin.permissions import WATCHED
from fluffle.broker.admin.session import Session, open_session
from fluffle.broker.rabbitmq.amqp.broker_url import parameters_of, split_cluster_url
from fluffle.broker.rabbitmq.amqp.oauth_token import is_expiry_error
from fluffle.broker.rabbitmq.amqp.pika_internals import server_properties
from fluffle.broker.topology import Topology
from fluffle.monitor.live.run_snapshot import curves_of, life_for_page
from fluffle.schemas import UserError
from fluffle.schemas.wire.run_status import RunStatus, parse_run_status

#: The time between two looks at the queues, and between two attempts to connect.
_LOOK_S = 2.0
_AGAIN_S = 3.0
#: The pause after a refusal, because each refusal adds a line to the broker's log.
_REFUSED_S = 30.0
#: How soon the thread notices that it should end.
_NOTICE_S = 0.5
#: The stream delivers its old messages within this time. Later messages are new.
_OLD_S = 2.0
#: The most points of a curve. If there are more, every second point is dropped.
_MAX_POINTS = 10_000
#: The fields of a snapshot that stay true after its leader's end.
_LASTING = {
    *("name", "strategy", "task", "clients", "run_id", "host", "virtual"),
    *("version", "of_versions", "counted", "elapsed_s"),
}


class BrokerReader:
    """Reads one federation's state in its own thread. Any thread may call ``look``."""

    def __init__(self, url: str, federation: str = "fluffle") -> None:
        """Raises: UserError if the URL or the federation's name is invalid."""
        self._names = Topology(federation)
        #: The federation's name on the page.
        self.label = f"federation {federation}"
        self._url = url
        for one in split_cluster_url(url):
            parameters_of(one)
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._broker: dict[str, Any] = {"state": "connecting", "why": "", "version": "", "user": ""}
        self._depths: dict[str, dict[str, int]] = {}
        self._unseen: dict[str, str] = {}
        self._snapshot: RunStatus | None = None
        self._heard_at = 0.0
        self._points: dict[int, tuple[float, dict[str, Any]]] = {}
        self._thread = threading.Thread(target=self._follow, name="onlooker", daemon=True)

    def start(self) -> None:
        """Begin to read the federation's state."""
        self._thread.start()

    def end(self) -> None:
        """Stop reading the federation's state."""
        self._stop.set()
        self._thread.join(10.0)

    def look(self) -> dict[str, Any]:
        """Returns the federation's last state, in the form for the page."""
        with self._lock:
            live = self._snapshot
            said = [live and live.failed_evaluations, self._broker["why"], *self._missing()]
            found: dict[str, Any] = {
                "kind": "federation",
                "label": self.label,
                "broker": dict(self._broker),
                "depths": dict(self._depths),
                "live": None,
                "last": None,
                "status": "",
                "notices": [],
                "version": -1,
                "of_versions": 0,
                "run_id": "",
                "curves": [],
                "diverged_at": None,
                "result_version": None,
            }
            if live is not None:
                found |= live.model_dump(
                    include={"version", "of_versions", "run_id", "diverged_at", "result_version"}
                )
                version = live.result_version
                result = None if version is None else (version, live.result_metrics)
                found["curves"] = curves_of(self._points, live.best_by, live.diverged_at, result)
                found |= {"last": live.model_dump(include=_LASTING), **self._present(live)}
            found["notices"] += [["warn", line] for line in said if line]
            return found

    def _present(self, live: RunStatus) -> dict[str, Any]:
        if self._broker["state"] != "there" and not live.ended:  # its silence says nothing
            return {"status": "unknown", "heard_at": self._heard_at}
        # Only a leader takes updates. But the count is from the last look, and can wrongly be 0.
        takers = self._depths.get("updates", {}).get("consumers")
        is_settled = time.time() - self._heard_at > 2 * _LOOK_S
        is_there = bool(takers) if takers is not None and is_settled else None
        life = life_of(live.ended or "running", self._heard_at, is_there, live)
        return life_for_page(life, shift_s=self._heard_at - live.at)

    def _missing(self) -> list[str]:
        """Returns a line of text for each thing that this user cannot see."""
        absent = {name for name, why in self._unseen.items() if why.startswith("NOT_FOUND")}
        if absent >= {*WATCHED}:
            return ["no aggregator has led this federation yet"]
        lines = [f"{name}: {why}" for name, why in self._unseen.items() if name not in absent]
        if "status" in absent:
            lines.append("the aggregator publishes no status, so only its queues are visible")
        return lines

    # ---- the thread

    def _follow(self) -> None:
        while not self._stop.is_set():
            pause = _AGAIN_S
            try:
                with open_session(self._url, self._names, "onlooker") as session:
                    self._watch(session)
            except AccessRefused as error:
                self._set_broker_state("refused", str(error))
                pause = _REFUSED_S
            except UserError as error:
                self._set_broker_state("away", str(error))
            self._stop.wait(pause)

    def _watch(self, session: Session) -> None:
        properties = server_properties(session.connection)
        self._set_broker_state("there", "", str(properties.get("version", "?")), session.user)
        reads = self._subscribe(session)
        over = False  # if True, the loop reconnects with the newest token
        while not self._stop.is_set() and not over:
            for name in WATCHED:
                why = session.ask(partial(self._count, name))
                over = over or is_expiry_error(why)
                self._record_access(name, why)
            if not reads.is_open:
                reads = self._subscribe(session)
            until = time.monotonic() + _LOOK_S
            while (left := until - time.monotonic()) > 0 and not self._stop.is_set():
                session.connection.process_data_events(time_limit=min(left, _NOTICE_S))
        session.connection.close()  # closing only the stream's channel would raise an error

    def _count(self, name: str, channel: BlockingChannel) -> None:
        queue = f"{self._names.federation}.{name}"
        found = channel.queue_declare(queue, passive=True).method
        with self._lock:
            self._depths[name] = {"ready": found.message_count, "consumers": found.consumer_count}

    def _subscribe(self, session: Session) -> BlockingChannel:
        """Subscribe to the status stream from its start, so that curves show earlier minutes."""
        channel = session.connection.channel()
        began = time.monotonic()
        channel.add_on_cancel_callback(lambda _frame: channel.close())  # the stream was deleted

        def on_message(
            channel: BlockingChannel, method: Basic.Deliver, _: BasicProperties, body: bytes
        ) -> None:
            channel.basic_ack(method.delivery_tag)
            self._show(parse_run_status(body), time.monotonic() - began > _OLD_S)

        board = self._names.status.name
        try:
            channel.queue_declare(board, passive=True)
            channel.basic_qos(prefetch_count=100)
            channel.basic_consume(board, on_message, arguments={"x-stream-offset": "first"})
        except ChannelClosedByBroker as error:
            self._record_access("status", str(error.reply_text))
        else:
            self._record_access("status", None)
        return channel

    def _show(self, snapshot: RunStatus | None, is_new: bool) -> None:
        if snapshot is None:
            return
        with self._lock:
            if self._snapshot is not None and snapshot.run_id != self._snapshot.run_id:
                self._points.clear()
            self._snapshot = snapshot
            self._heard_at = time.time() if is_new else min(snapshot.at, time.time())
            version = snapshot.evaluated_version
            if version is not None:
                if len(self._points) >= _MAX_POINTS:
                    self._points = dict([*self._points.items()][::2])
                # The last version is evaluated again, on test examples.
                first, _ = self._points.get(version, (snapshot.elapsed_s, {}))
                self._points[version] = first, dict(snapshot.metrics)

    def _record_access(self, name: str, refusal: str | None) -> None:
        with self._lock:
            if refusal is None:
                self._unseen.pop(name, None)
            else:
                self._depths.pop(name, None)
                self._unseen[name] = refusal

    def _set_broker_state(self, state: str, why: str, version: str = "", user: str = "") -> None:
        with self._lock:
            self._broker = {"state": state, "why": why, "version": version, "user": user}
            if state != "there":
                self._depths.clear()
                self._unseen.clear()
