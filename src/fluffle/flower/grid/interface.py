"""Flower's interface ``Grid``, through which a ServerApp reaches its nodes."""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from fluffle.flower.grid.message_scheduler import MessageScheduler, PendingMessage
from fluffle.flower.grid.rounds import Rounds
from fluffle.flower.grid.thread_pool import wait_with_others
from fluffle.flower.internals import is_watching_nodes, set_message_id
from fluffle.flower.nodes import client_of, node_of
from fluffle.flower.releases import Error, ErrorCode, Grid, Message, Run
from fluffle.flower.serialisation import message_of
from fluffle.schemas import Experiment, UserError

_log = logging.getLogger(__name__)

#: Flower 1.47 no longer has a name for this code.
_MESSAGE_UNAVAILABLE = 3
#: The error that Flower gives a ServerApp for each reason of a missing reply.
_ERRORS = {
    "lost": (ErrorCode.NODE_UNAVAILABLE, "the node has dropped out"),
    "expired": (_MESSAGE_UNAVAILABLE, "the message's time to live is over"),
}
#: A ServerApp that has waited so often without any message on its way waits for ever.
_MAX_WAITS = 10_000


class Fatal(BaseException):
    """Carries a UserError through an app's code. ``except Exception`` does not catch it."""

    def __init__(self, error: UserError) -> None:
        self.error = error


@contextmanager
def fatal_user_errors() -> Iterator[None]:
    """Inside this context, a UserError ends the ServerApp."""
    try:
        yield
    except UserError as error:
        raise Fatal(error) from None


@dataclass(frozen=True)
class _Open:
    """A message whose reply the ServerApp has not received."""

    turn: PendingMessage
    #: The message without its content.
    head: Any
    base_version: int


class FluffleGrid(Grid):  # type: ignore[misc,unused-ignore]
    """The ``Grid`` of one run. Flower describes the public methods, except those that wait."""

    def __init__(self, scheduler: MessageScheduler, rounds: Rounds, experiment: Experiment) -> None:
        self.scheduler = scheduler
        #: The app's ``time.time``.
        self.unix_time: Callable[[], float] = time.time
        self._rounds = rounds
        self._clients = dict.fromkeys(map(str, range(experiment.task.clients)))
        self._hides_absent = scheduler.is_virtual and experiment.participation.only_available
        self._run = Run.create_empty(1)
        self._lock = threading.RLock()
        self._open: dict[str, _Open] = {}
        #: The messages whose time-out has passed.
        self._late: dict[str, _Open] = {}
        self._listed = [node_of(client) for client in self._clients]
        #: The time of the last pull, and all messages that were pulled at that time.
        self._pulled: tuple[float, set[str]] = -1.0, set()
        self._waits = 0

    def set_run(self, run: Any) -> None:
        """Does nothing, because the grid has only one run."""

    @property
    def run(self) -> Any:
        """The run, in Flower's terms."""
        return self._run

    def create_message(
        self,
        content: Any,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Any:
        """Returns a new message."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        """Returns the ids of the nodes. Under the virtual clock, absent devices are left out."""
        # This thread of Flower asks at real times, which must not change a simulation.
        is_watcher = is_watching_nodes()
        if self._hides_absent and not is_watcher:
            now = self.scheduler.now()
            self._listed = [
                node_of(c) for c in self._clients if self.scheduler.next_there(c) <= now
            ]
        return list(self._listed)

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        """Send the messages; returns their ids."""
        ids = []
        for message in list(messages):
            about = message.metadata
            if about.reply_to_message_id or about.ttl <= 0 or not message.has_content():
                raise ValueError(f"Invalid message: {about}")
            if client_of(about.dst_node_id) not in self._clients:
                _log.warning(
                    f"A message was not sent, because there is no node {about.dst_node_id}"
                )
                continue
            with self._lock, fatal_user_errors():
                self._rounds.sending()
                turn = self.scheduler.send(message)
                self._rounds.sent(turn)
                if (
                    self.scheduler.is_virtual
                ):  # the ClientApp has got the real time, which it lives in
                    about.created_at = self.unix_time()
                head = Message(error=Error(ErrorCode.UNKNOWN), metadata=about)
                self._open[str(turn.number)] = _Open(turn, head, self._rounds.version)
                self._waits = 0
            ids.append(str(turn.number))
        return ids

    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> list[Any]:
        """Returns the replies that have arrived, in the order of their messages. Flower has two
        names for the ids. Without ids, all replies are returned.
        """
        named = message_ids if reply_to_message_ids is None else reply_to_message_ids
        with self._lock, fatal_user_errors():
            self.scheduler.catch_up()
            wanted = {*self._open, *self._late} if named is None else set(named)
            for one in wanted & self._late.keys():
                self._open[one] = self._late.pop(one)
            ids = sorted(self._open.keys() & wanted, key=int)
            self._pass_time_if_asked_again(ids)
            now = self.scheduler.now()
            return self._close([one for one in ids if self._open[one].turn.ends_at <= now])

    def send_and_receive(
        self, messages: Iterable[Any], *, timeout: float | None = None
    ) -> list[Any]:
        """Send the messages; returns the replies that arrive in time, in the same order."""
        ids = self.push_messages(messages)
        deadline = math.inf if timeout is None else self.scheduler.now() + timeout

        def wait() -> None:
            with fatal_user_errors():
                for turn in [self._open[one].turn for one in ids]:
                    self.scheduler.wait(lambda: min(turn.ends_at, deadline))  # noqa: B023 called at once

        wait_with_others(wait)
        with self._lock, fatal_user_errors():
            self._set_late_ones_aside(ids)
            return self._close(ids)

    # ---- waiting

    def sleep(self, seconds: float) -> None:
        """Let the run's time pass."""
        if not self._open:
            self._count_wait()
        end = self.scheduler.now() + seconds
        with fatal_user_errors():
            self.scheduler.wait(lambda: end)

    def wait_for_another_node(self) -> None:
        """Wait until an absent device is available."""
        count = len(self._clients)
        now = self.scheduler.now()
        times = [
            self.scheduler.next_there(client) for client in self._clients if self._hides_absent
        ]
        later = [at for at in times if at > now]
        with fatal_user_errors():
            if not later:
                raise UserError(
                    f"The app's strategy waits for more nodes than the run has ({count}). Raise "
                    "task.clients with --set, or lower the app's min_… values."
                )
            self._count_wait(never=min(later) == math.inf)
            self.scheduler.wait(lambda: min(later))

    def _count_wait(self, never: bool = False) -> None:
        self._waits += 1
        if never or self._waits > _MAX_WAITS:
            there = len(self.get_node_ids())
            raise Fatal(
                UserError(
                    f"The ServerApp waits without an end, and {there} of {len(self._clients)} "
                    "nodes are available. If it needs more nodes, raise task.clients with --set, "
                    "change devices.availability, or lower the app's min_… values."
                )
            )

    def _pass_time_if_asked_again(self, ids: list[str]) -> None:
        """A ServerApp may pull in a loop without a sleep. Then virtual time must pass here."""
        if not (self.scheduler.is_virtual and ids):
            return
        now = self.scheduler.now()
        at, pulled = self._pulled
        if at != now:
            self._pulled = now, set(ids)
        elif not pulled.issuperset(ids):
            pulled.update(ids)
        else:
            ends = [self._open[one].turn.ends_at for one in pulled if one in self._open]
            self.scheduler.wait(lambda: min(ends))

    # ---- replies

    def _set_late_ones_aside(self, ids: list[str]) -> None:
        for one in ids:
            message = self._open[one]
            is_late = message.turn.ends_at > self.scheduler.now() or message.turn.missed == "late"
            if is_late and (turn := self.scheduler.set_aside(message.turn)):
                self._late[one] = replace(message, turn=turn)

    def _close(self, ids: list[str]) -> list[Any]:
        replies = []
        for one in ids:
            message = self._open.pop(one)
            turn = message.turn
            self.scheduler.close(turn)
            if turn.is_late:
                self.scheduler.take_up(turn)
            reply = _reply_to(message)
            if turn.is_late:
                self._rounds.closed_late(turn, reply, message.base_version)
            else:
                self._rounds.closed(turn, reply)
            if reply is not None and self.scheduler.is_virtual:
                took_s = turn.ends_at - turn.sent_at
                reply.metadata.created_at = message.head.metadata.created_at + took_s
            if reply is not None:
                set_message_id(reply.metadata, f"reply-{one}")
                replies.append(reply)
        return replies


def _reply_to(message: _Open) -> Any:
    """Returns what the ServerApp receives for an ended turn; None if it receives nothing."""
    turn = message.turn
    if turn.missed == "late":
        return None
    if turn.answer is None or turn.missed:
        return Message(Error(*_ERRORS[turn.missed]), reply_to=message.head)
    if turn.answer.failure:
        error = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, turn.answer.failure)
        return Message(error, reply_to=message.head)
    return message_of(turn.answer.reply)
