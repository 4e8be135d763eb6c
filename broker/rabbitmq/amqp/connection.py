"""A connection to RabbitMQ that reconnects by itself, in one I/O thread.

The thread runs only pika's loop, from ``open`` to ``close``, so heartbeats are sent even if
callers are busy. Other threads use the connection only through ``call``. Everything on a connection
is a robust channel (``robust_channel.py``), which opens again with every new connection.

An attempt costs an absent broker nothing, so the link then tries every second. The pauses grow
further only if a broker is there, but refuses the link, ends its connections, or answers too late.
"""

import logging
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

import pika
from pika.adapters.select_connection import IOLoop

from fluffle.base.errors import UserError
from fluffle.base.logs import FIRST
from fluffle.broker.errors import BrokerAway
from fluffle.broker.rabbitmq.amqp.credentials import Credentials, Refusals
from fluffle.broker.rabbitmq.amqp.error_messages import (
    channel_limit_error,
    describe,
    is_absent,
    queue_type_error,
    refusal_of,
    root_cause,
)
from fluffle.broker.rabbitmq.amqp.http_proxy import proxy_variable, services
from fluffle.broker.rabbitmq.amqp.pika_internals import TolerantConnection

_log = logging.getLogger(__name__)
#: The length of a period in seconds. While a broker cannot be reached, the log shows only a few
#: failed attempts in each period.
_AWAY_EVERY_S = 600.0
#: After the first few, only one of so many equal failures is logged. Only commands limit their log
#: by periods, and a program's own log must not get a line each second.
_LOG_EVERY = 100
#: The longest pause while the broker is absent, in seconds.
_ABSENT_S = 1.0
#: The pause before trying the next host of a cluster, in seconds.
_NEXT_HOST_S = 0.1
#: If a connection lasts for fewer seconds, the pauses between attempts continue to grow.
HOLDS_S = 5.0
#: After a refusal, how often to check whether a file with a secret has changed, in seconds.
_LOOK_S = 2.0
BLOCKED = "the broker has no memory or disk space left, so it accepts no messages"


class Backoff:
    """Computes growing, random pauses between attempts, in seconds."""

    def __init__(self, first: float = 0.2, most: float = 10.0) -> None:
        self._first = first
        self._most = most
        self._failures = 0

    def next(self) -> float:
        """Returns the next pause, on average 1.5 times as long as the previous one."""
        pause = min(self._most, self._first * 2.0**self._failures)
        self._failures = min(self._failures + 1, 30)
        return pause * random.SystemRandom().uniform(0.5, 1.0)

    def reset(self) -> None:
        """Return to the shortest pause, after a success."""
        self._failures = 0


def describe_hosts(hosts: Sequence[pika.URLParameters]) -> str:
    """Returns a text with the hosts, their ports and their common virtual host."""
    places = ", ".join(f"{host.host}:{host.port}" for host in hosts)
    return f"{places}, virtual host {hosts[0].virtual_host}"


def refused_backoff() -> Backoff:
    """Returns the pauses after a refused login: first some seconds, finally ten minutes."""
    return Backoff(first=4.0, most=1200.0)


class Link:
    """A connection with its own I/O thread. If it is lost, the link connects again."""

    def __init__(
        self,
        hosts: Sequence[Credentials],
        title: str,
        fail: Callable[[Exception], None],
        changed: threading.Condition,
        refusals: Refusals,
    ) -> None:
        """hosts: how to connect to each host of the broker; the hosts are tried one after the
        other.
        title: the connection's name in RabbitMQ's UI and in the log.
        fail: called with an error that a retry cannot fix, or that has ended the I/O thread.
        changed: protects the data that channels share with other threads, and is notified when
        these data change.
        refusals: the refusals of the broker that were already logged.
        """
        self.title = title
        self.fail = fail
        self.changed = changed
        self._last_logged = ""
        self._refusals = refusals
        self._hosts = hosts
        #: The index of the present or next host.
        self._turn = 0
        #: The parameters of the last attempt.
        self.parameters = self.credentials.current()
        self._everywhere = describe_hosts([host.current() for host in hosts])
        self.connection: pika.SelectConnection | None = None
        #: The server's version; empty before the first connection.
        self.server_version = ""
        self._on_up: list[Callable[[], None]] = []
        self._loop = IOLoop()
        self._thread = threading.Thread(target=self._run, name=title, daemon=True)
        self._backoff = Backoff()
        self._absent_backoff = Backoff(most=_ABSENT_S)
        #: Whether a host has been there since the last pause.
        self._has_met_broker = False
        #: How often each failure has occurred since the last connection.
        self._failures: Counter[str] = Counter()
        self._refused_backoff = refused_backoff()
        self._settled = threading.Event()  # connected for the first time, or refused
        self._has_held = False  # a connection has lasted for HOLDS_S
        self._refusal: Exception | None = None
        self._last_error = ""
        self._closing = False
        #: Whether the broker has stopped reading from the present connection.
        self.is_blocked = False
        self._lock = threading.Lock()  # protects call() against the end of the loop
        self._loop_lives = True

    @property
    def where(self) -> str:
        """The host of the present connection or of the last attempt."""
        return describe_hosts([self.parameters])

    @property
    def credentials(self) -> Credentials:
        """The credentials for the present connection or for the next attempt."""
        return self._hosts[self._turn % len(self._hosts)]

    @property
    def is_up(self) -> bool:
        """Whether there is a connection. Outside the I/O thread, the answer may be outdated."""
        connection = self.connection
        return connection is not None and bool(connection.is_open)

    @property
    def heartbeat_s(self) -> float:
        """The agreed heartbeat in seconds. A connection ends after two missed heartbeats."""
        negotiated = self.connection.params.heartbeat if self.connection else None
        return float(negotiated or self.parameters.heartbeat or 60.0)

    def open(self, timeout_s: float) -> None:
        """Connect, with retries for ``timeout_s`` (infinity: without a limit).

        Raises: BrokerAway, AccessRefused.
        """
        if (pika_log := logging.getLogger("pika")).level == logging.NOTSET:
            pika_log.setLevel(logging.CRITICAL)  # it logs several errors for each failed attempt
        self._thread.start()
        self.call(self._connect)
        settled = self._settled.wait(min(timeout_s, threading.TIMEOUT_MAX))
        if self._refusal is not None or not settled:
            self.close()
            raise self._refusal or BrokerAway(
                f"no connection to RabbitMQ at {self._everywhere} within {timeout_s:.0f} s: "
                f"{self._last_error}{self._hint()}"
            )

    def _hint(self) -> str:
        """Returns a hint if an environment variable names a proxy that Fluffle does not use."""
        variable = proxy_variable()
        if variable is None or getattr(self.parameters, "proxy", None) is not None:
            return ""
        return (
            f" (the environment variable {variable} names a proxy, which Fluffle does not use: "
            "to use it, add --proxy)"
        )

    def warn(self, text: str) -> None:
        """Log a problem that a person may have to fix, but do not repeat the last logged text."""
        self._log(logging.WARNING, text)

    def inform(self, text: str) -> None:
        """Log a fact, such as the end of a problem, but do not repeat the last logged text."""
        self._log(logging.INFO, text)

    def _log(self, level: int, text: str, kind: str | None = None) -> None:
        if text != self._last_logged:
            self._last_logged = text
            limit = {"kind": f"{self.title}: {kind}", "every_s": _AWAY_EVERY_S} if kind else None
            _log.log(level, "%s: %s", self.title, text, extra=limit)

    def attach(self, link_up: Callable[[], None]) -> None:
        """Let the I/O thread call ``link_up`` for every new connection, and for the present one."""

        def attach() -> None:
            self._on_up.append(link_up)
            if self.is_up:
                link_up()

        self.call(attach)

    def call(self, callback: Callable[[], None]) -> None:
        """Let the I/O thread call ``callback`` soon. Does nothing after ``close``."""
        with self._lock:
            if self._loop_lives:
                self._loop.add_callback_threadsafe(callback)

    def later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Let the I/O thread call ``callback`` after a pause. Only for the I/O thread."""
        self._loop.call_later(delay_s, callback)

    def reconnect(self, why: str = "Normal shutdown") -> None:
        """Close the connection, and connect to the next host. Only for the I/O thread."""
        if self.connection is not None and self.connection.is_open:
            self.connection.close(reply_text=why)

    def close(self) -> None:
        """Finish all earlier calls, then close the connection and end the I/O thread."""
        self.call(self._close)
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(5.0)

    def _run(self) -> None:
        try:
            self._loop.start()
        except Exception as error:
            self._refusal = error
            self._settled.set()
            self.fail(error)
            raise
        finally:
            with self._lock:
                self._loop_lives = False
            self._loop.close()

    def _connect(self) -> None:
        if not self._closing:
            try:
                self.parameters = self.credentials.current()
            except UserError as error:
                self._refuse(error)
                return
            TolerantConnection(
                self.parameters,
                on_open_callback=self._on_open,
                on_open_error_callback=self._on_open_error,
                on_close_callback=self._on_connection_lost,
                custom_ioloop=services(self.parameters, self._loop),
            )

    def _on_open(self, connection: pika.SelectConnection) -> None:
        if self._closing:
            connection.close()
            return
        if self._settled.is_set():
            self.inform("connected again")
        self.connection = connection
        self.server_version = str((connection.server_properties or {}).get("version", ""))
        self._has_met_broker = True
        self._failures.clear()
        self._refusals.over()
        self._settled.set()
        self.later(HOLDS_S, lambda: self._reset_backoff(connection))
        connection.add_on_connection_blocked_callback(partial(self._blocked, True))
        connection.add_on_connection_unblocked_callback(partial(self._blocked, False))
        for link_up in self._on_up:
            link_up()

    def _reset_backoff(self, connection: pika.SelectConnection) -> None:
        """If this connection still exists after ``HOLDS_S``, return to short pauses between
        attempts. A new connection alone does not shorten the pauses, because a broker that ends
        connections immediately would then get too many attempts.
        """
        if connection is self.connection:
            self._has_held = True
            self._backoff.reset()
            self._absent_backoff.reset()
            self._refused_backoff.reset()

    def _on_open_error(self, _connection: object, error: BaseException) -> None:
        cause = root_cause(error)
        self._last_error = describe(cause, self.parameters)
        refusal = refusal_of(cause, self.where, self.parameters.credentials)
        if refusal is not None:
            self._refuse(refusal)
            return
        self._has_met_broker |= not is_absent(cause)
        self._schedule_reconnect(f"no connection to {self.where} ({self._last_error})")

    def _refuse(self, refusal: UserError) -> None:
        """If ``open`` still waits, let it raise this error. Otherwise, log the reason and retry."""
        if not self._settled.is_set():
            self._refusal = refusal
            self._settled.set()
        elif not self._closing:
            self._refusals.say(str(refusal))
            # Perhaps only this host refuses, for example if its certificate has expired.
            self._turn += 1
            until = time.monotonic() + self._refused_backoff.next()
            # Wait before the first check: a missing file counts as changed all the time.
            self.later(_LOOK_S, lambda: self._wait(until))

    def _wait(self, until: float) -> None:
        left = until - time.monotonic()
        if left <= 0 or self.credentials.changed():
            self._connect()
        else:
            self.later(min(left, _LOOK_S), lambda: self._wait(until))

    def _on_connection_lost(self, _connection: object, error: BaseException) -> None:
        self.connection = None
        self.is_blocked = False
        refusal = channel_limit_error(error, self.where, self.parameters.credentials)
        if self._closing:
            self._loop.stop()
        elif lack := queue_type_error(error, self.where):
            self.fail(lack)
        elif refusal is None:
            self._schedule_reconnect(f"connection to {self.where} lost ({describe(error)})")
        elif self._has_held:  # perhaps the broker still counts an old connection's channels
            self._refuse(refusal)
        else:
            self.fail(refusal)

    def _schedule_reconnect(self, what: str) -> None:
        if not self._closing:
            self._turn += 1
            pause = self._next_pause()
            self._failures[what] += 1
            if self._failures[what] <= FIRST or self._failures[what] % _LOG_EVERY == 0:
                self._log(logging.WARNING, f"{what}, trying again in {pause:.1f} s", kind=what)
            self.later(pause, self._connect)

    def _next_pause(self) -> float:
        if self._turn % len(self._hosts):
            return _NEXT_HOST_S  # another host may work
        backoff = self._backoff if self._has_met_broker else self._absent_backoff
        self._has_met_broker = False
        return backoff.next()

    def _blocked(self, blocked: bool, _connection: object, _frame: object) -> None:
        self.is_blocked = blocked
        if blocked:
            self.warn(BLOCKED)
        else:
            self.inform("the broker accepts messages again")

    def _close(self) -> None:
        self._closing = True
        if self.connection is not None and self.connection.is_open:
            self.connection.close()  # _lost() then stops the loop
        elif self.connection is None or not self.connection.is_closing:
            self._loop.stop()
