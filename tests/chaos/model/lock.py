"""The leader's lock under a virtual clock: production's ``LeaderLock`` and ``Probes`` of several
aggregators, on a model of the broker's queue and of connections that fail.

The queue serves the first of its subscribers, and the next one when that one is gone: when its
channel ends, or, where the network is silent, when two heartbeats are missing. What is sent on a
connection arrives in order, some time later, or never. An aggregator seeks the lead as the service
does, leaves when it is told that another took over, and is started again.

What has to hold, whatever breaks:

1. Who leads and is not served lets go, or leaves, within ``LETS_GO_S``.
2. Who leaves as another took over is right: the broker serves another, or did until a moment ago.
3. When nothing breaks any more one leads, and it is the one that is served.
"""

import heapq
import itertools
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from pika.exceptions import ChannelClosedByClient
from pika.spec import Basic

import fluffle.broker.rabbitmq.amqp.connection
import fluffle.broker.rabbitmq.leader.election
from fluffle.broker.rabbitmq.leader.election import LeaderLock
from fluffle.broker.topology import Topology

HEARTBEAT_S = 4.0
#: Two heartbeats until a silent connection is over, a probe's time, and the way there and back.
LETS_GO_S = 2.5 * HEARTBEAT_S + 10.0
#: Whoever was served within this may have taken the last probe.
LATELY_S = 3.0
#: Faults strike until then; the schedule ends when all have had time to settle.
QUIET_S, ENDS_S = 90.0, 190.0
KINDS = (
    *("kill", "freeze", "silence", "reset", "block", "delay"),
    *("unbind", "forget", "restart-broker"),
)


@dataclass(frozen=True)
class Fault:
    """``kind`` strikes at a time, one aggregator or the broker, for some seconds."""

    kind: str
    at: float
    seconds: float
    pick: int


def draw(seed: int) -> tuple[Fault, ...]:
    """The faults of one schedule."""
    random = Random(f"lock {seed}")
    return tuple(
        Fault(
            random.choice(KINDS),
            random.uniform(0.0, QUIET_S / 2),
            random.choice((1.0, 8.0, 45.0)) * random.random(),
            random.randrange(1 << 16),
        )
        for _ in range(random.randint(1, 6))
    )


class Connection:
    """As pika's, and as the broker knows it; what is sent either way arrives in order."""

    def __init__(self, world: World, link: FaultyLink) -> None:
        self.is_open = True
        #: The broker has not ended it, though nothing may pass any more.
        self.known = True
        self.silent = False
        self.channels: list[Channel] = []
        self._world, self._link = world, link
        self._last = {True: 0.0, False: 0.0}

    def channel(self, on_open_callback: Callable[[Channel], None]) -> Channel:
        channel = Channel(self._world, self)
        self.channels.append(channel)
        self.ask(lambda: self.tell(lambda: channel.opened(on_open_callback)))
        return channel

    def ask(self, act: Callable[[], None]) -> None:
        """The broker does this when it has heard of it."""
        self._send(True, lambda: act() if self.known else None, None)

    def tell(self, act: Callable[[], None]) -> None:
        """The aggregator does this when it has heard of it."""
        self._send(False, lambda: act() if self.is_open else None, self._link.owner)

    def _send(self, up: bool, act: Callable[[], None], owner: Aggregator | None) -> None:
        blocked = self._world.blocked_until if up and self._link.publishes else 0.0
        delayed = 0.0 if up else self._link.delayed_until
        at = max(self._last[up], self._world.now + self._world.latency(), blocked, delayed)
        self._last[up] = at
        self._world.at(at, lambda: None if self.silent else act(), owner)

    def forget(self) -> None:
        """The broker ends it: the next one is served."""
        self.known = False
        self._world.leave(lambda consumer: consumer.connection is self)

    def end(self) -> None:
        """The aggregator finds it ended."""
        if self.is_open:
            self.is_open = False
            for channel in self.channels:
                channel.end(ConnectionResetError())
            self._link.lost()


class Channel:
    """Of pika's, what a lock asks of it."""

    def __init__(self, world: World, connection: Connection) -> None:
        self.connection = connection
        self.is_open = False
        self.tag: str | None = None
        self.deliver: Callable[..., None] = lambda *_: None
        self._world = world
        self._closed: Callable[[Any, BaseException], None] = lambda *_: None
        self._returned: Callable[..., None] = lambda *_: None
        self._confirmed: Callable[[Any], None] = lambda _: None
        self._published = itertools.count(1)
        self._over = False

    def opened(self, callback: Callable[[Channel], None]) -> None:
        self.is_open = True
        callback(self)

    def end(self, error: BaseException) -> None:
        if not self._over:
            self.is_open, self._over = False, True
            self._closed(self, error)

    def close(self) -> None:
        self.is_open = False

        def close() -> None:
            self._world.leave(lambda consumer: consumer is self)
            self.connection.tell(lambda: self.end(ChannelClosedByClient(0, "Normal shutdown")))

        self.connection.ask(close)

    def add_on_close_callback(self, callback: Any) -> None:
        self._closed = callback

    def add_on_cancel_callback(self, callback: Any) -> None:
        """No queue is deleted here."""

    def add_on_return_callback(self, callback: Any) -> None:
        self._returned = callback

    def confirm_delivery(self, callback: Any) -> None:
        self._confirmed = callback

    def exchange_declare(self, *_: Any, **__: Any) -> None:
        """It is there."""

    queue_declare = exchange_declare

    def queue_bind(self, *_: Any) -> None:
        def bind() -> None:
            self._world.bound = True

        self.connection.ask(bind)

    def basic_consume(
        self, _queue: str, deliver: Any, auto_ack: bool, callback: Callable[[Any], None]
    ) -> str:
        self.tag, self.deliver = f"{id(self)}.{self._world.now}", deliver

        def consume() -> None:
            self._world.consumers.append(self)
            self.connection.tell(lambda: callback(None))
            self._world.serve()

        self.connection.ask(consume)
        return self.tag

    def basic_cancel(self, _tag: str, callback: Callable[[Any], None]) -> None:
        def cancel() -> None:
            self._world.leave(lambda consumer: consumer is self)
            self.connection.tell(lambda: callback(None))

        self.connection.ask(cancel)

    def basic_qos(self, prefetch_count: int, callback: Callable[[Any], None]) -> None:
        self.connection.ask(lambda: self.connection.tell(lambda: callback(None)))

    def basic_publish(self, _exchange: str, _key: str, body: bytes, *_: Any, **__: Any) -> None:
        frame = SimpleNamespace(method=Basic.Ack(next(self._published), False))

        def publish() -> None:
            if self._world.bound and self._world.now >= self._world.astray[1]:
                self._world.waiting.append(body)
                self._world.serve()
            else:
                self.connection.tell(lambda: self._returned(self, None, None, body))
            self.connection.tell(lambda: self._confirmed(frame))

        self.connection.ask(publish)


class FaultyLink:
    """``Link`` without a thread and a socket."""

    heartbeat_s = HEARTBEAT_S

    def __init__(self, world: World, owner: Aggregator, publishes: bool) -> None:
        self.owner, self.publishes = owner, publishes
        self.changed = threading.Condition()
        self.connection: Connection | None = None
        #: What comes down arrives no sooner: much lies ahead of it.
        self.delayed_until = 0.0
        self._world = world
        self._on_up: list[Callable[[], None]] = []
        self._told = ""
        self.later(0.0, self._connect)

    @property
    def is_up(self) -> bool:
        return self.connection is not None and self.connection.is_open

    def attach(self, link_up: Callable[[], None]) -> None:
        self._on_up.append(link_up)

    def call(self, callback: Callable[[], None]) -> None:
        self.later(0.0, callback)

    def later(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._world.at(self._world.now + delay_s, callback, self.owner)

    def warn(self, text: str) -> None:
        if text != self._told:
            self._told = text
            self._world.note(f"{self.owner.name}: {text}")

    inform = warn

    def lost(self) -> None:
        """Another follows."""
        self.connection = None
        self.later(0.2 + self._world.latency(), self._connect)

    def _connect(self) -> None:
        if self._world.now < self._world.broker_up_at:
            self.later(0.5, self._connect)
            return
        self.connection = Connection(self._world, self)
        for link_up in self._on_up:
            link_up()


class Aggregator:
    """A process that leads, or waits for it."""

    def __init__(self, world: World, name: str) -> None:
        self.name = name
        self.alive = True
        self.frozen_until = self.slept = 0.0
        #: Since when it leads and is not served, as far as that can be held against it.
        self.unserved_since: float | None = None
        self._world = world
        self.consuming = FaultyLink(world, self, publishes=False)
        self.publishing = FaultyLink(world, self, publishes=True)
        queue = Topology().aggregator
        self.lock = LeaderLock(self.consuming, self.publishing, queue)  # type: ignore[arg-type]
        self.consuming.attach(self.lock.link_up)
        self.has_led = False
        self._seek()

    @property
    def links(self) -> tuple[FaultyLink, FaultyLink]:
        return self.consuming, self.publishing

    def served(self) -> bool:
        """The broker's queue is for it."""
        first = next(iter(self._world.consumers), None)
        return first is not None and first is self.lock.channel

    def end(self) -> None:
        """As SIGKILL does: its sockets are closed."""
        self.alive = False
        for link in self.links:
            if link.connection is not None and not link.connection.silent:
                self._world.at(self._world.now + 0.1, link.connection.forget)

    def _seek(self) -> None:
        """As the port does for the service: ask for a while, and rest where another leads."""
        if self.lock.usurped:
            self._world.usurped(self)
            return
        self.has_led = self.has_led or self.lock.held
        if self.lock.refused and not self.has_led:
            self.lock.rest()
        self.lock.seek()
        self.consuming.later(1.0, self._seek)


class World:
    """One schedule."""

    def __init__(self, seed: int, schedule: Sequence[Fault] | None = None) -> None:
        self.now = 0.0
        self.faults = draw(seed) if schedule is None else tuple(schedule)
        self.history: list[str] = []
        self.violations: list[str] = []
        self.consumers: list[Channel] = []
        self.waiting: deque[bytes] = deque()
        self.bound = True
        self.blocked_until = self.broker_up_at = 0.0
        #: From when and until when nothing is routed.
        self.astray = (0.0, 0.0)
        self.random = Random(f"lock details {seed}")
        self.aggregators: list[Aggregator] = []
        #: When each was served last.
        self._served: dict[str, float] = {}
        self._events: list[tuple[float, int, Callable[[], None], Aggregator | None]] = []
        self._numbers = itertools.count()

    def run(self) -> list[str]:
        """What was wrong, a line each."""
        with self._clock():
            for number in range(self.random.choice((1, 2, 2, 3))):
                self.aggregators.append(Aggregator(self, f"aggregator-{number}"))
            for fault in self.faults:
                self.at(fault.at, lambda fault=fault: self._strike(fault))  # type: ignore[misc]
            while self.now < ENDS_S and not self.violations:
                self._step()
        leading = [one for one in self.aggregators if one.alive and one.lock.held]
        if not self.violations and not (len(leading) == 1 and leading[0].served()):
            self.violations.append(f"in the end {[one.name for one in leading] or 'nobody'} leads")
        return self.violations

    def at(self, when: float, act: Callable[[], None], owner: Aggregator | None = None) -> None:
        """``owner``: who does it, where it is alive and not frozen then."""
        heapq.heappush(self._events, (when, next(self._numbers), act, owner))

    def latency(self) -> float:
        return self.random.random() ** 4 * 0.3

    def note(self, text: str) -> None:
        self.history.append(f"{self.now:7.2f} {text}")

    # ---- the broker

    def serve(self) -> None:
        """Whatever waits goes to the first subscriber."""
        while self.waiting and self.consumers:
            first, body = self.consumers[0], self.waiting.popleft()
            method = Basic.Deliver(first.tag)

            def deliver(first: Channel = first, body: bytes = body, method: Any = method) -> None:
                if first.is_open:
                    first.deliver(first, method, None, body)

            first.connection.tell(deliver)

    def leave(self, who: Callable[[Channel], bool]) -> None:
        self.consumers = [consumer for consumer in self.consumers if not who(consumer)]
        self.serve()

    # ---- what is wrong

    def usurped(self, one: Aggregator) -> None:
        """It leaves, as another took over."""
        self.note(f"{one.name} leaves: another took over")
        lately = [name for name, at in self._served.items() if at > self.now - LATELY_S - one.slept]
        begun, over = self.astray
        if not set(lately) - {one.name} or begun + LATELY_S < self.now < over:
            self.violations.append(f"{one.name} left, and no other is served")
        self._restart(one, 5.0)

    def _look(self) -> None:
        for one in self.aggregators:
            if one.alive and one.served():
                self._served[one.name] = self.now
            if not (one.alive and one.lock.held) or one.served():
                one.unserved_since = None
            elif one.unserved_since is None:
                one.unserved_since = self.now
            excused = max(one.frozen_until, self.blocked_until, self.astray[1])
            excused = max(excused, one.consuming.delayed_until)
            since = one.unserved_since
            if since is not None and self.now > max(since, excused) + LETS_GO_S:
                self.violations.append(f"{one.name} leads on, and is not served")

    # ---- time and faults

    def _step(self) -> None:
        when, _, act, owner = heapq.heappop(self._events)
        self.now = max(self.now, when)
        if owner is not None and not owner.alive:
            return
        if owner is not None and self.now < owner.frozen_until:
            self.at(owner.frozen_until, act, owner)
            return
        act()
        self._look()

    @contextmanager
    def _clock(self) -> Iterator[None]:
        time, random = SimpleNamespace(monotonic=lambda: self.now), self.random
        draws = SimpleNamespace(SystemRandom=lambda: random)
        with (
            patch.object(fluffle.broker.rabbitmq.leader.election, "time", time),
            patch.object(fluffle.broker.rabbitmq.amqp.connection, "random", draws),
        ):
            yield

    def _restart(self, one: Aggregator, seconds: float) -> None:
        one.end()

        def start() -> None:
            self.aggregators[self.aggregators.index(one)] = Aggregator(self, one.name)

        self.at(self.now + 0.5 + seconds, start)

    def _strike(self, fault: Fault) -> None:
        one = self.aggregators[fault.pick % len(self.aggregators)]
        links = one.links if fault.pick % 3 == 0 else one.links[fault.pick % 2 :][:1]
        until = self.now + fault.seconds
        self.note(f"FAULT {fault} {one.name}")
        match fault.kind:
            case "kill" if one.alive:
                self._restart(one, fault.seconds)
            case "freeze":
                one.frozen_until = max(one.frozen_until, until)
                one.slept = fault.seconds
                if fault.seconds > 2 * HEARTBEAT_S:
                    self._miss(one.links)
            case "silence":  # a cable that is cut: both ends find out by themselves
                for link in links:
                    if link.connection is not None:
                        link.connection.silent = True
                self._miss(links)
            case "reset":
                self._end(links)
            case "block":
                self.blocked_until = max(self.blocked_until, until)
            case "delay":
                one.consuming.delayed_until = max(one.consuming.delayed_until, until)
            case "unbind":  # and for a while nothing is routed, whatever is bound
                self.bound, self.astray = False, (self.now, until)
            case "forget":  # as when a queue's leader changed, and lost a subscriber
                self.consumers = self.consumers[1:]
                self.serve()
            case "restart-broker":
                self.broker_up_at = until
                for each in self.aggregators:
                    self._end(each.links)

    def _miss(self, links: Sequence[FaultyLink]) -> None:
        """Both ends miss two heartbeats, each by its own clock."""
        for link in links:
            if (connection := link.connection) is not None:
                broker, client = (HEARTBEAT_S * self.random.uniform(2.0, 2.5) for _ in range(2))
                self.at(self.now + broker, connection.forget)
                self.at(self.now + client, connection.end, link.owner)

    def _end(self, links: Sequence[FaultyLink]) -> None:
        for link in links:
            if (connection := link.connection) is not None:
                connection.forget()
                self.at(self.now + self.latency(), connection.end, link.owner)
