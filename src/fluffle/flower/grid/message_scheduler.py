"""The scheduler decides when messages and replies arrive, under both clocks.

Each message is a turn. A node answers its messages in order. If the run describes devices, a reply
arrives when its device has sent it, but under the real clock not before the ClientApp has answered.
As in every simulation, evaluations take no simulated time.

    sent ─> waits for the node ─┬─> the journal or the transport has its answer ─> the reply arrives
                                ├─> the device drops out: "lost"
                                └─> the message's time to live is over: "expired"
    the ServerApp stops to wait for it: "late". The node goes on, and the reply can be pulled
"""

import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from fluffle.flower.grid.journal import MessageRecord
from fluffle.flower.grid.run_folder import RunFolder
from fluffle.flower.grid.transports import ClientCall, ClientReply, Transport
from fluffle.flower.internals import set_message_id
from fluffle.flower.nodes import client_of
from fluffle.flower.serialisation import digest_of, tensors_of
from fluffle.schemas import Plan, Tensors
from fluffle.worker.devices import DeviceOutcome, Devices
from fluffle.worker.services.turn_answers import payload_bytes

#: The kinds of messages that ask for no work on a device.
OBSERVING = ("evaluate", "get_parameters", "get_properties")
#: Under the real clock, other threads can use the scheduler after this time, in seconds.
_LOOK_UP_S = 0.2
#: A message tells nothing of a client's examples. So a device works as long as for one example, as
#: in the runs with Fluffle's strategies.
_EXAMPLES = 1


@dataclass(eq=False)
class PendingMessage:
    """A message on its way."""

    number: int
    client: str
    #: The first part of the message's type, such as "train".
    kind: str
    #: Empty as soon as the transport has the message.
    message: Tensors
    digest: str
    bytes_down: int
    sent_at: float
    #: The time when the ServerApp can learn what has become of the message, as far as it is known.
    ends_at: float
    #: What happens on the client's device. None if the device plays no part.
    outcome: DeviceOutcome | None
    #: Why there is no reply at ``ends_at``. Empty if there is one.
    missed: str = "expired"
    starts_at: float = 0.0
    answer: ClientReply | None = None
    #: Whether an earlier start of the run has had this turn.
    is_repeated: bool = False
    #: As ``MessageRecord.may_be_late``.
    may_be_late: bool = True
    #: Whether the ServerApp has once stopped to wait for the reply.
    is_late: bool = False

    @property
    def bytes_up(self) -> int:
        """The size of the reply."""
        return payload_bytes(self.answer.reply) if self.answer else 0

    @property
    def work_s(self) -> float:
        """How long the simulated device computes and sleeps."""
        slept_s = self.answer.slept_s if self.answer else 0.0
        return slept_s + (self.outcome.train_s(_EXAMPLES) if self.outcome else 0.0)


class MessageScheduler:
    """Delivers the messages of one run. Thread-safe. Methods may raise a UserError."""

    def __init__(self, folder: RunFolder, transport: Callable[[], Transport]) -> None:
        """transport: called when the first client must answer."""
        self.is_virtual = folder.is_virtual
        self._folder = folder
        self._make_transport = transport
        self._devices = Devices(Plan.of(folder.run.experiment, "weights"))
        self._lock = threading.RLock()
        self._virtual_s = 0.0
        self._began = time.monotonic() - float(folder.earlier.get("elapsed_s", 0))
        self._turns = 0
        self._turns_on_devices = 0
        #: Each client's turns without an answer. The transport has the first one.
        self._waiting: defaultdict[str, deque[PendingMessage]] = defaultdict(deque)
        self._with_transport: dict[int, PendingMessage] = {}
        self._states: dict[str, Tensors] = {}
        self._free_at: dict[str, float] = {}
        #: The real time for which ClientApps have worked since this start, in seconds.
        self.busy_s = 0.0

    def now(self) -> float:
        """Returns the run's time in seconds."""
        return self._virtual_s if self.is_virtual else time.monotonic() - self._began

    def next_there(self, client: str) -> float:
        """Returns the first time from now on at which the client's device is available."""
        return self._devices.next_start(client, self.now())

    def send(self, message: Any) -> PendingMessage:
        """Send a message of Flower, which gets the number of its turn as its id."""
        about = message.metadata
        client = client_of(about.dst_node_id)
        kind = about.message_type.partition(".")[0]
        with self._lock:
            self._turns += 1
            set_message_id(about, str(self._turns))
            outcome = None
            if kind not in OBSERVING:
                self._turns_on_devices += 1
                outcome = self._devices.outcome(client, self._turns_on_devices)
            tensors = tensors_of(message)
            now = self.now()
            turn = PendingMessage(
                self._turns,
                client,
                kind,
                tensors,
                digest_of(message),
                payload_bytes(tensors),
                sent_at=now,
                ends_at=now + about.ttl,
                outcome=outcome,
            )
            self._waiting[client].append(turn)
            self._advance_client(client)
        return turn

    def catch_up(self) -> None:
        """Take the answers that there are. Under the virtual clock, wait for all answers."""
        with self._lock:
            while self._with_transport:
                if (
                    not self._collect(_LOOK_UP_S if self.is_virtual else 0.0)
                    and not self.is_virtual
                ):
                    return

    def wait(self, until: Callable[[], float]) -> None:
        """Let time pass. until: returns the end of the wait, which an answer may bring forward."""
        self.catch_up()
        if self.is_virtual:
            with self._lock:
                self._virtual_s = max(self._virtual_s, until())
            return
        while (left_s := until() - self.now()) > 0:
            with self._lock:
                is_idle = not self._with_transport
                if not is_idle:
                    self._collect(min(left_s, _LOOK_UP_S))
            time.sleep(min(left_s, _LOOK_UP_S) if is_idle else 0)

    def close(self, turn: PendingMessage) -> None:
        """End a turn now, with or without its reply."""
        with self._lock:
            if turn.ends_at > self.now():
                turn.missed = "late"
            if turn.missed and not (self.is_virtual or turn.is_repeated or turn.is_late):
                self._folder.journal.add(
                    turn.number, MessageRecord(turn.digest, turn.answer, turn.missed)
                )
            if self._with_transport.get(turn.number) is turn:
                del self._with_transport[turn.number]
                self._app_transport.abandon(turn.number)
            if turn in self._waiting[turn.client]:
                self._waiting[turn.client].remove(turn)
                self._advance_client(turn.client)

    def set_aside(self, turn: PendingMessage) -> PendingMessage | None:
        """Returns a copy that goes on in the place of a turn that is about to be late. None if its
        reply cannot come later. Few apps ask for such a reply, so it waits only in the journal.
        """
        if not turn.may_be_late:
            return None
        with self._lock:
            missed = "" if turn.missed == "late" else turn.missed
            late = replace(turn, answer=None, missed=missed, is_late=True)
            waiting = self._waiting[turn.client]
            if turn in waiting:
                waiting[waiting.index(turn)] = late
            if turn.number in self._with_transport:
                self._with_transport[turn.number] = late
        return late

    def take_up(self, turn: PendingMessage) -> None:
        """Give a turn from ``set_aside`` its answer back."""
        with self._lock:
            entry = self._folder.journal.find(turn.number)
        turn.answer = entry.answer if entry else None
        if turn.answer is None and not turn.missed:  # the run was stopped, or the journal deleted
            turn.missed = "expired"

    @cached_property
    def _app_transport(self) -> Transport:
        return self._make_transport()

    def _collect(self, timeout_s: float) -> bool:
        answer = self._app_transport.collect(timeout_s)
        if answer is None:
            return False
        turn = self._with_transport.pop(answer.turn)
        missed = "late" if turn.is_late else ""
        self._folder.journal.add(turn.number, MessageRecord(turn.digest, answer, missed))
        self.busy_s += answer.seconds
        self._keep(turn, answer)
        self._schedule(turn)
        if turn.is_late:
            turn.answer = None
        self._waiting[turn.client].popleft()
        self._advance_client(turn.client)
        return True

    def _advance_client(self, client: str) -> None:
        """Begin the client's turns, until one needs the transport."""
        waiting = self._waiting[client]
        while waiting and waiting[0].number not in self._with_transport:
            turn = waiting[0]
            if self._needs_transport(turn):
                state = self._states.get(client, {})
                self._app_transport.begin(ClientCall(turn.number, client, turn.message, state))
                self._with_transport[turn.number] = turn
            else:
                waiting.popleft()
            turn.message = {}

    def _needs_transport(self, turn: PendingMessage) -> bool:
        """Settle the turn, unless the ClientApp must answer it first."""
        turn.starts_at = turn.sent_at
        if turn.outcome is not None:
            free_at = max(turn.sent_at, self._free_at.get(turn.client, 0.0))
            turn.starts_at = self._devices.next_start(turn.client, free_at)
        # The entry of a late turn is from this start.
        if not turn.is_late and (entry := self._folder.journal.find(turn.number)) is not None:
            self._repeat(turn, entry)
        elif turn.starts_at >= turn.ends_at:
            pass
        elif turn.outcome is not None and turn.outcome.lost_at is not None:
            self._schedule(turn)
            if self.is_virtual:  # so that a later start knows the turn
                self._folder.journal.add(turn.number, MessageRecord(turn.digest, None))
        else:
            return True
        return False

    def _repeat(self, turn: PendingMessage, entry: MessageRecord) -> None:
        if entry.digest != turn.digest:
            raise self._folder.cannot_continue("the ServerApp sends other messages")
        turn.is_repeated = True
        turn.may_be_late = entry.may_be_late
        if entry.answer is not None:
            self._keep(turn, entry.answer)
        if self.is_virtual:
            self._schedule(turn)
        else:
            turn.ends_at = self.now()
            turn.missed = entry.missed

    def _keep(self, turn: PendingMessage, answer: ClientReply) -> None:
        turn.answer = answer
        if answer.state is not None:
            self._states[turn.client] = answer.state

    def _schedule(self, turn: PendingMessage) -> None:
        """Find out when the turn ends. A turn without an answer is one that its device loses."""
        ends_at = turn.starts_at
        if (outcome := turn.outcome) is not None:
            ends_at += outcome.download_s(turn.bytes_down)
            if outcome.lost_at != "before_training":
                ends_at += turn.work_s
            if turn.answer is not None:
                ends_at += outcome.upload_s(turn.bytes_up)
            self._free_at[turn.client] = ends_at + outcome.pause_s
        else:
            ends_at += turn.work_s
        if not self.is_virtual:
            ends_at = max(ends_at, self.now())
        if ends_at <= turn.ends_at and ends_at < math.inf:
            turn.ends_at = ends_at
            turn.missed = "" if turn.answer else "lost"
