"""Sees each open turn through to an answer, whatever happens to real workers.

It carries out ``next_step``, and decides when a turn enters the queue. A turn that is sent again
keeps its id. So it has the same random numbers and continues from the same state, and only the
first update counts.

Under the virtual clock, no worker is ever heard, and the dispatcher does nothing.

If you change which worker trains a turn, extend the oracles ``all_orders_of_workers.py`` and
``machine_histories.py`` in ``tests/aggregator``.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from fluffle.aggregator.coordinator.blame import MAX_CRASHES, Crashes
from fluffle.aggregator.coordinator.effects import NO_WORKER, NoteSpeculation, UpdateRecord
from fluffle.aggregator.coordinator.hang_detection import HangDetector
from fluffle.aggregator.coordinator.liveness import WORKER_REPORTED_S
from fluffle.aggregator.coordinator.turn import Attempt, Circumstances, Turn, next_step
from fluffle.aggregator.coordinator.turn_durations import TurnDurations
from fluffle.aggregator.coordinator.turn_timeout import MIN_S
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.aggregator.coordinator.workers import Workers
from fluffle.schemas import Assignment, ClientFailed, ClientUpdate, Event, Experiment
from fluffle.schemas.codec import one_line
from fluffle.schemas.hang_timeout import FIRST_REPORT_S, LONGEST_S
from fluffle.schemas.tables.dp_sgd import may_add_noise
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.worker_news import MAX_ENTRIES

#: The time between two looks at the open turns, in seconds.
LOOK_S = 0.5
#: A lost turn waits so many seconds if it may have killed its worker, for the report of this crash.
#: With noise, it waits for its worker's report or update.
_NEWS_S = 5.0
#: A deadly client gets another try after so many seconds, and then ever more rarely.
_FIRST_PARDON_S = 600.0
#: A turn starves if each other client has had so many turns since its issue.
_MAX_AHEAD = 4
#: A new leader learns the workers' speeds from at most so many updates.
_EARLIER = 1000


class Route(NamedTuple):
    """As the last fields of ``Assign``."""

    needs_other_worker: bool
    only_for: tuple[str, ...] | None


class _Unsent(NamedTuple):
    needs_other_worker: bool
    number: int = 1
    not_before: float = -inf


@dataclass(slots=True)
class _Suspect(Crashes):
    """A client on which workers have died."""

    last: Event | None = None
    pardon_at: float = inf
    pardons: int = 0


class Dispatcher:
    """Follows the open turns through the queue and the workers."""

    def __init__(
        self,
        experiment: Experiment,
        turns: Turns,
        workers: Workers,
        hangs: HangDetector,
        earlier: Iterable[UpdateRecord],
    ) -> None:
        """earlier: the last updates that earlier leaders have counted, oldest first."""
        #: Whether two updates of a turn could have different noise, and so reveal more than one.
        self.adds_noise = may_add_noise(experiment.dp_sgd, experiment.update_steps)
        #: As ``WorkerNews.finished_turns``.
        self.finished: deque[int] = deque(maxlen=MAX_ENTRIES)
        #: The time of the next ``look``. inf: the run has no real workers.
        self.look_at = inf
        #: The broker's last count of waiting turns, and of the workers that take them.
        self.queue: tuple[int, int | None] | None = None
        self._experiment = experiment
        self._is_cohort = experiment.participation.mode == "cohort"
        # A simulated device must stay as slow and unreliable as the experiment says.
        self._may_speculate = not (experiment.simulates_devices or self.adds_noise)
        self._may_drop_out = (devices := experiment.devices) is not None and bool(
            devices.preset or devices.dropout or devices.availability or not self._is_cohort
        )
        self._turns = turns
        self._workers = workers
        self._hangs = hangs
        self.durations = TurnDurations()
        self._earlier = deque((one for one in earlier if not is_site(one.client)), _EARLIER)
        #: The turns that must enter the queue, by their ids.
        self._unsent: dict[str, _Unsent] = {}
        self._suspects: dict[str, _Suspect] = {}
        self._last_place = 0
        #: The queue is in order, so the turns up to this place have left it.
        self._taken = -1
        self._has_slots_since = -inf
        self._resumes_at = -inf
        #: The turn for which the others wait, and until when.
        self._starving = "", -inf

    def begin(self, now: float, resumes: bool = False) -> None:
        """Note that the run has real workers. resumes: they may still train an earlier leader's
        turns, so nothing is sent until they have said which.
        """
        if self.look_at == inf:
            self.look_at = now + LOOK_S
            for turn in self._turns.open.values():
                turn.sent_at, turn.place = now, self._next_place()
            while self._earlier:
                self.durations.add(self._earlier.popleft(), 0.0, {}, now)
        self._has_slots_since = now
        if resumes:
            self._resumes_at = now + FIRST_REPORT_S

    # ---- what others ask

    @property
    def expires_s(self) -> float:
        """How long a turn may wait in the queue."""
        if self.look_at == inf:
            return self._turns.timeout.seconds
        return self._experiment.participation.assignment_deadline_s or LONGEST_S

    def awaits(self, turn: Turn) -> bool:
        """Returns whether a worker may still train this turn, however old it is."""
        return self.look_at < inf and turn.assignment.kind == "train" and not turn.is_abandoned

    def is_resuming(self, now: float) -> bool:
        """Returns whether updates for an earlier leader may still be arriving."""
        return now < self._resumes_at

    def is_queued(self, client: str) -> bool:
        """Returns whether no worker is known to have taken this client's turn, or a later one."""
        turn = self._turns.open_turn_of(client)
        return turn is not None and turn.place > self._taken

    def due(self, client: str) -> float:
        """Returns when the workers that report this client's turn should answer; inf if unknown."""
        turn = self._turns.open_turn_of(client) if self.look_at < inf else None
        if not (turn and turn.attempts and all(map(self.durations.knows_pace, turn.attempts))):
            return inf
        return min(one.began_at + self._seconds(turn, [on]) for on, one in turn.attempts.items())

    def holds_round(self, now: float) -> bool:
        """Returns whether a round must stay open. Sites go on if no worker is left."""
        if self.look_at == inf or not self._is_cohort:
            return False
        has_workers = not self._experiment.residents or self._workers.slots(now) > 0
        return has_workers and any(map(self.awaits, self._turns.open.values()))

    # ---- what workers say

    def reported(self, client: str, worker: str, examples: int, now: float) -> None:
        """Note that a worker says that it trains this client."""
        if (turn := self._turns.open_turn_of(client)) is None:
            return
        turn.examples = examples or turn.examples
        if worker not in turn.attempts:
            self._note_taken(turn)
            turn.attempts[worker] = Attempt(now - FIRST_REPORT_S, now)
            turn.is_unseen = turn.is_abandoned = False
        turn.attempts[worker].heard_at = now

    def answered(self, update: ClientUpdate, now: float) -> None:
        """Learn from an update, before its turn is closed."""
        if self.look_at == inf or (turn := self._turns.open_turn_of(update.client)) is None:
            return
        if self.is_resuming(now):
            self._resumes_at = max(self._resumes_at, now + LOOK_S)
        turn.attempts.pop(update.worker, None)
        if update.update_id != turn.id:
            turn.is_unseen |= not turn.attempts
            return
        self._note_taken(turn)
        since = max(turn.sent_at, turn.waited_at, self._has_slots_since)
        losers = {name: now - attempt.began_at for name, attempt in turn.attempts.items()}
        self.durations.add(update, now - since, losers, now)

    def counted(self, update: ClientUpdate) -> None:
        """Note an update that counts, while its turn is open. Other attempts are now useless."""
        turn = self._turns.open.get(update.update_id)
        if turn and (turn.speculations or turn.retries or turn.failed_on or turn.attempts):
            self.finished.append(update.turn)
        if suspect := self._suspects.get(update.client):
            suspect.count = 0
            suspect.memory.pop(update.worker, None)
            if len(suspect.memory) < 2:  # otherwise, its turns keep avoiding these workers
                del self._suspects[update.client]

    def failed(self, turn: Turn, worker: str, attempts: int, now: float) -> None:
        """Give a turn that has failed on this worker to so many others."""
        turn.attempts.pop(worker, None)
        turn.failed_on.add(worker)
        self._unsent[turn.id] = _Unsent(True, attempts)
        self._give_precedence(turn, now)

    def passed(self, turn: Turn, worker: str, was_lost: bool, now: float) -> None:
        """Send a turn again that a worker has not trained. was_lost: as the header ``RETURNED``."""
        needs_other_worker = bool(turn.attempts or turn.failed_on)
        if self.adds_noise:  # the turn then waits only for other workers' attempts
            turn.attempts.pop(worker, None)
        waits = was_lost and (turn.is_doubtful or self.adds_noise)
        turn.is_doubtful |= was_lost
        self._unsent[turn.id] = _Unsent(needs_other_worker, 1, now + waits * _NEWS_S)
        self._give_precedence(turn, now)

    def _give_precedence(self, turn: Turn, now: float) -> None:
        """In a busy queue, a turn could miss the one worker that can train it for ever. So if the
        other clients are far ahead, their new turns wait for a while.
        """
        ahead = (self._turns.next - turn.assignment.turn) / self._experiment.concurrency
        if ahead > _MAX_AHEAD * 2**turn.precedences:
            turn.precedences += 1
            self._starving = turn.id, now + self._turns.timeout.seconds

    def crashed(self, turn: Turn, crash: Event, memory: int, now: float) -> None:
        """Note that a worker has died on an open turn. The broker puts it back into the queue."""
        peers = frozenset([crash.worker, *self._workers.able(now)])
        suspect = self._suspects.setdefault(turn.client, _Suspect(peers=peers))
        suspect.add(crash.worker, memory)
        suspect.last, suspect.pardon_at = crash, now + _FIRST_PARDON_S * 2**suspect.pardons
        self._end_attempts(turn, [crash.worker])
        if not turn.attempts:
            self._note_queued(turn, now)

    # ---- time

    def excuse_silence(self, now: float) -> None:
        """Note that the leader could hear nothing since its last look."""
        if self.look_at < inf:
            self._workers.excuse_silence(self.look_at - LOOK_S, now)
        self._has_slots_since = now
        self._taken = -1  # the broker may have taken all turns back
        for turn in self._turns.open.values():
            turn.waited_at = now
            for attempt in turn.attempts.values():
                attempt.heard_at = now

    def look(self, now: float) -> Iterator[NoteSpeculation | ClientFailed]:
        """Take the next step of each turn. Yields the failures of deadly turns, too."""
        if now < self.look_at:
            return
        if now > self.look_at + 2 * LOOK_S:  # the leader was busy or asleep
            self.excuse_silence(now)
        self.look_at = now + LOOK_S
        turns = [*self._turns.open.values()]
        slots = self._workers.slots(now)
        idle = slots - sum(turn.slots for turn in turns)
        if idle < 0 or not slots:
            self._has_slots_since = now
        ready, takers = self.queue or (max(0, -idle), slots)
        if takers == 0:
            self._taken = -1
            self._workers.await_return(now)
        # The broker may still give turns to a machine that has vanished.
        has_room = idle > 0 or self._workers.any_missing(now)
        may_speculate = (
            self._may_speculate and len(self._workers) > 1 and bool(slots) and takers != 0
        )
        busy = Counter(name for turn in turns for name in turn.attempts)
        rivals = [name for name, own in self._workers.takers(now).items() if own > busy[name]]
        if may_speculate and idle > 0:  # the turn that will end last gets the first idle slot
            turns.sort(key=lambda turn: -self._seconds(turn, turn.attempts))
        for turn in turns:
            gone = self._end_silent_attempts(turn, now) if slots else []
            if failure := self._failure_of(turn, now):
                yield failure
                continue
            if turn.id in self._unsent and not turn.attempts:
                continue
            if takers == 0 or (ready and turn.is_unseen and turn.place > self._taken):
                turn.waited_at = now
                if self._may_drop_out:  # its timeout tells a slow device from a dropout
                    self._turns.prolong(turn, now)
            known = self._circumstances(turn, may_speculate, has_room, idle, rivals)
            step = next_step(turn, known, now)
            if step == "speculate":
                idle -= not turn.is_unseen
                slow = [] if turn.is_unseen else [*turn.attempts]
                yield from (NoteSpeculation(name, turn.client, bool(gone)) for name in gone or slow)
                turn.speculations += 1
            turn.retries += step == "retry"
            turn.is_abandoned = step == "abandon"
            if step in ("speculate", "retry"):
                self._unsent[turn.id] = _Unsent(needs_other_worker=step == "speculate")
            elif not turn.slots:  # only the broker can hand it on
                self._note_queued(turn, now)

    def _circumstances(
        self, turn: Turn, may_speculate: bool, has_room: bool, idle: int, rivals: list[str]
    ) -> Circumstances:
        may_retry = turn.assignment.kind == "train" and not (self.adds_noise or self._may_drop_out)
        may_speculate = may_speculate and may_retry and turn.client not in self._suspects
        # With noise, the broker must have had the time to miss a machine.
        lost_s = WORKER_REPORTED_S if self.adds_noise else self._turns.timeout.seconds
        is_timed = may_speculate and has_room
        return Circumstances(
            is_hung=self._turns.roster[turn.client].state == "hung",
            # A simulated device that drops out does not take its report back.
            trusts_reports=not self._may_drop_out,
            lost_s=min(lost_s, MIN_S if self._may_drop_out else WORKER_REPORTED_S),
            may_retry=may_retry,
            may_speculate=may_speculate,
            has_slots_since=self._has_slots_since if has_room else inf,
            # A client without an update may hang, so it does not get the last slot.
            has_spare_slot=idle > (turn.client not in self.durations),
            usual_s=self._seconds(turn, turn.attempts) if is_timed else inf,
            rival_s=self._seconds(turn, rivals) if is_timed and turn.attempts else inf,
        )

    def _seconds(self, turn: Turn, workers: Iterable[str]) -> float:
        return self.durations.seconds(turn.client, turn.examples, workers)

    def _end_silent_attempts(self, turn: Turn, now: float) -> list[str]:
        gone = [
            worker
            for worker, attempt in turn.attempts.items()
            if now > attempt.heard_at + WORKER_REPORTED_S or self._workers.is_gone(worker, now)
        ]
        if gone:
            self._end_attempts(turn, gone)
        return gone

    def _end_attempts(self, turn: Turn, workers: list[str]) -> None:
        for worker in workers:
            turn.attempts.pop(worker, None)
        if not turn.attempts and self._turns.roster[turn.client].state != "hung":
            self._hangs.forget(turn.client)

    def _failure_of(self, turn: Turn, now: float) -> ClientFailed | None:
        suspect = self._suspects.get(turn.client)
        is_back = turn.id in self._unsent or turn.assignment.kind == "initialise"
        if not (suspect and suspect.last and is_back) or turn.attempts:
            return None
        if not suspect.is_deadly(self._workers.memory(now, turn.failed_on)):
            return None
        return ClientFailed(
            run=turn.assignment.run,
            update_id=turn.id,
            client=turn.client,
            turn=turn.assignment.turn,
            base_version=max(0, turn.assignment.version),
            worker=NO_WORKER,
            reason=one_line(f"{suspect.count} workers have died on it: {suspect.last.reason}"),
        )

    # ---- the queue

    def plan_round(self, now: float) -> None:
        """Leave out the workers for which a round that begins now would only wait."""
        experiment = self._experiment
        if (experiment.has_grace or self._is_cohort) and not experiment.has_own_speeds:
            self._workers.sit_out({}, now)
            slots = self._workers.takers(now)
            self._workers.sit_out(self.durations.too_slow(slots, experiment.concurrency, now), now)

    def admit(self, issued: list[Assignment], now: float) -> list[Assignment]:
        """Returns those of these new turns that enter the queue now. ``take`` has the others."""
        if self.look_at == inf:
            return issued
        for turn in (self._turns.open[one.assignment_id] for one in issued):
            turn.place = self._next_place()
            self._unsent.pop(turn.id, None)
            suspect = self._suspects.get(turn.client)
            if suspect and suspect.count >= MAX_CRASHES and now >= suspect.pardon_at:
                suspect.count, suspect.pardons = MAX_CRASHES - 1, suspect.pardons + 1
            if suspect or self._must_wait(turn.id, now):
                self._unsent[turn.id] = _Unsent(needs_other_worker=False)
        return [one for one in issued if one.assignment_id not in self._unsent]

    def take(self, version: int, now: float) -> dict[Route, list[Assignment]]:
        """Returns the open turns to send now. Their orders will be those of this version."""
        taken: dict[Route, list[Assignment]] = {}
        for name, unsent in [*self._unsent.items()]:
            if (turn := self._turns.open.get(name)) is None:
                del self._unsent[name]
                continue
            is_taken = turn.attempts and (
                self.adds_noise
                or not unsent.needs_other_worker
                or self._workers.able(now) <= {*turn.failed_on, *turn.attempts}  # all pass
            )
            if is_taken or now < unsent.not_before or self._must_wait(name, now):
                continue
            only_for = None
            if suspect := self._suspects.get(turn.client):
                workers = self._workers.memory(now, turn.failed_on)
                if suspect.is_deadly(workers) or (suspect.count > 1 and self._has_sent_suspect()):
                    continue
                only_for = tuple(suspect.candidates(workers))
                turn.is_doubtful = True
            del self._unsent[name]
            self._note_queued(turn, now)
            retries = [turn.assignment.model_copy(update={"version": version})] * unsent.number
            taken.setdefault(Route(unsent.needs_other_worker, only_for), []).extend(retries)
        return taken

    def _must_wait(self, name: str, now: float) -> bool:
        first, until = self._starving
        is_behind = now < until and name != first and first in self._turns.open
        return self.is_resuming(now) or (is_behind and not self._turns.open[first].attempts)

    def _has_sent_suspect(self) -> bool:
        """Turns that have died in the slots of one worker must be tried apart."""
        clients = [client for client, suspect in self._suspects.items() if suspect.count > 1]
        turns = filter(None, map(self._turns.open_turn_of, clients))
        return any(turn.id not in self._unsent for turn in turns)

    def _next_place(self) -> int:
        self._last_place += 1
        return self._last_place

    def _note_queued(self, turn: Turn, now: float) -> None:
        turn.sent_at, turn.place = now, self._next_place()
        turn.is_unseen, turn.is_requeued, turn.is_abandoned = True, True, False

    def _note_taken(self, turn: Turn) -> None:
        """Of a turn that has entered the queue twice, nobody knows which entry a worker has."""
        if turn.id not in self._unsent and not turn.is_requeued:
            self._taken = max(self._taken, turn.place)
