"""Sees each open turn through to an answer, whatever happens to real workers.

It keeps a ``TurnRecord`` for each turn, carries out ``next_step``, and decides when a turn enters
the queue. A turn that is sent again keeps its id. So it has the same random numbers and continues
from the same state, and only the first update counts.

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
from fluffle.aggregator.coordinator.turn_durations import TurnDurations
from fluffle.aggregator.coordinator.turn_record import Attempt, Circumstances, TurnRecord, next_step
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
    """The records of the open turns."""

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
        self._durations = TurnDurations()
        self._earlier = deque((one for one in earlier if not is_site(one.client)), _EARLIER)
        self._records: dict[str, TurnRecord] = {}
        self._unsent: dict[str, _Unsent] = {}
        self._suspects: dict[str, _Suspect] = {}
        self._last_place = -1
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
            for turn, _ in self._turns.open.values():
                self._record_of(turn, now)
            while self._earlier:
                self._durations.add(self._earlier.popleft(), 0.0, {}, now)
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

    def awaits(self, name: str) -> bool:
        """Returns whether the turn with this id may still be answered, however old it is."""
        return name in self._records and not self._records[name].is_abandoned

    def is_resuming(self, now: float) -> bool:
        """Returns whether updates for an earlier leader may still be arriving."""
        return now < self._resumes_at

    def due(self, client: str) -> float:
        """Returns when the workers that report this client's turn should answer; inf if unknown."""
        turn = self._turns.open_turn_of(client) if self._records else None
        if turn is None or (record := self._records.get(turn.assignment_id)) is None:
            return inf
        attempts = record.attempts
        if not (attempts and all(map(self._durations.knows_pace, attempts))):
            return inf
        return min(one.began_at + self._seconds(turn, [name]) for name, one in attempts.items())

    def holds_round(self, now: float) -> bool:
        """Returns whether a round must stay open. Sites go on if no worker is left."""
        if not (self._records and self._is_cohort and any(map(self.awaits, self._turns.open))):
            return False
        return not self._experiment.residents or self._workers.slots(now) > 0

    # ---- what workers say

    def reported(self, client: str, worker: str, examples: int, now: float) -> None:
        """Note that a worker says that it trains this client."""
        if (turn := self._turns.open_turn_of(client)) is None:
            return
        record = self._record_of(turn, now)
        record.examples = examples or record.examples
        if worker not in record.attempts:
            self._note_taken(turn.assignment_id, record)
            record.attempts[worker] = Attempt(now - FIRST_REPORT_S, now)
            record.is_unseen = record.is_abandoned = False
        record.attempts[worker].heard_at = now

    def answered(self, update: ClientUpdate, now: float) -> None:
        """Learn from an update, before its turn is closed."""
        if not self._records or (turn := self._turns.open_turn_of(update.client)) is None:
            return
        if self.is_resuming(now):
            self._resumes_at = max(self._resumes_at, now + LOOK_S)
        record = self._record_of(turn, now)
        record.attempts.pop(update.worker, None)
        if update.update_id != turn.assignment_id:
            record.is_unseen |= not record.attempts
            return
        self._note_taken(turn.assignment_id, record)
        since = max(record.sent_at, record.waited_at, self._has_slots_since)
        losers = {name: now - attempt.began_at for name, attempt in record.attempts.items()}
        self._durations.add(update, now - since, losers, now)

    def counted(self, update: ClientUpdate) -> None:
        """Note an update that makes all other trainings of its turn useless."""
        record = self._records.pop(update.update_id, None)
        if record and (
            record.speculations or record.retries or record.failed_on or record.attempts
        ):
            self.finished.append(update.turn)
        if suspect := self._suspects.get(update.client):
            suspect.count = 0
            suspect.memory.pop(update.worker, None)
            if len(suspect.memory) < 2:  # otherwise, its turns keep avoiding these workers
                del self._suspects[update.client]

    def failed(self, turn: Assignment, worker: str, attempts: int, now: float) -> None:
        """Give a turn that has failed on this worker to so many others."""
        record = self._record_of(turn, now)
        record.attempts.pop(worker, None)
        record.failed_on.add(worker)
        self._unsent[turn.assignment_id] = _Unsent(True, attempts)
        self._give_precedence(turn, record, now)

    def passed(self, turn: Assignment, worker: str, was_lost: bool, now: float) -> None:
        """Send a turn again that a worker has not trained. was_lost: as the header ``RETURNED``."""
        record = self._record_of(turn, now)
        needs_other_worker = bool(record.attempts or record.failed_on)
        if self.adds_noise:  # the turn then waits only for other workers' attempts
            record.attempts.pop(worker, None)
        waits = was_lost and (record.is_doubtful or self.adds_noise)
        record.is_doubtful |= was_lost
        self._unsent[turn.assignment_id] = _Unsent(needs_other_worker, 1, now + waits * _NEWS_S)
        self._give_precedence(turn, record, now)

    def _give_precedence(self, turn: Assignment, record: TurnRecord, now: float) -> None:
        """In a busy queue, a turn could miss the one worker that can train it for ever. So if the
        other clients are far ahead, their new turns wait for a while.
        """
        ahead = (self._turns.next - turn.turn) / self._experiment.concurrency
        if ahead > _MAX_AHEAD * 2**record.precedences:
            record.precedences += 1
            self._starving = turn.assignment_id, now + self._turns.timeout.seconds

    def crashed(self, turn: Assignment, crash: Event, memory: int, now: float) -> None:
        """Note that a worker has died on an open turn. The broker puts it back into the queue."""
        peers = frozenset([crash.worker, *self._workers.able(now)])
        suspect = self._suspects.setdefault(turn.client, _Suspect(peers=peers))
        suspect.add(crash.worker, memory)
        suspect.last, suspect.pardon_at = crash, now + _FIRST_PARDON_S * 2**suspect.pardons
        record = self._record_of(turn, now)
        self._end_attempts(turn, record, [crash.worker])
        if not record.attempts:
            self._note_queued(record, now)

    # ---- time

    def excuse_silence(self, now: float) -> None:
        """Note that the leader could hear nothing since its last look."""
        if self.look_at < inf:
            self._workers.excuse_silence(self.look_at - LOOK_S, now)
        self._has_slots_since = now
        self._taken = -1  # the broker may have taken all turns back
        for record in self._records.values():
            record.waited_at = now
            for attempt in record.attempts.values():
                attempt.heard_at = now

    def look(self, now: float) -> Iterator[NoteSpeculation | ClientFailed]:
        """Take the next step of each turn. Yields the failures of deadly turns, too."""
        if now < self.look_at:
            return
        if now > self.look_at + 2 * LOOK_S:  # the leader was busy or asleep
            self.excuse_silence(now)
        self.look_at = now + LOOK_S
        turns = [turn for turn, _ in self._turns.open.values()]
        self._records = {turn.assignment_id: self._record_of(turn, now) for turn in turns}
        slots = self._workers.slots(now)
        idle = slots - sum(record.slots for record in self._records.values())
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
        busy = Counter(name for record in self._records.values() for name in record.attempts)
        rivals = [name for name, own in self._workers.takers(now).items() if own > busy[name]]
        if may_speculate and idle > 0:  # the turn that will end last gets the first idle slot
            turns.sort(key=lambda t: -self._seconds(t, self._records[t.assignment_id].attempts))
        for turn in turns:
            record = self._records[turn.assignment_id]
            gone = self._end_silent_attempts(turn, record, now) if slots else []
            if failure := self._failure_of(turn, record, now):
                yield failure
                continue
            if turn.assignment_id in self._unsent and not record.attempts:
                continue
            if takers == 0 or (ready and record.is_unseen and record.place > self._taken):
                record.waited_at = now
                if self._may_drop_out:  # its timeout tells a slow device from a dropout
                    self._turns.prolong(turn, now)
            known = self._circumstances(turn, record, may_speculate, has_room, idle, rivals)
            step = next_step(record, known, now)
            if step == "speculate":
                idle -= not record.is_unseen
                slow = [] if record.is_unseen else [*record.attempts]
                yield from (NoteSpeculation(name, turn.client, bool(gone)) for name in gone or slow)
                record.speculations += 1
            record.retries += step == "retry"
            record.is_abandoned = step == "abandon"
            if step in ("speculate", "retry"):
                self._unsent[turn.assignment_id] = _Unsent(needs_other_worker=step == "speculate")
            elif not record.slots:  # only the broker can hand it on
                self._note_queued(record, now)

    def _circumstances(
        self,
        turn: Assignment,
        record: TurnRecord,
        may_speculate: bool,
        has_room: bool,
        idle: int,
        rivals: list[str],
    ) -> Circumstances:
        may_retry = turn.kind == "train" and not (self.adds_noise or self._may_drop_out)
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
            has_spare_slot=idle > (turn.client not in self._durations),
            usual_s=self._seconds(turn, record.attempts) if is_timed else inf,
            rival_s=self._seconds(turn, rivals) if is_timed and record.attempts else inf,
        )

    def _seconds(self, turn: Assignment, workers: Iterable[str]) -> float:
        examples = self._records[turn.assignment_id].examples
        return self._durations.seconds(turn.client, examples, workers)

    def _end_silent_attempts(self, turn: Assignment, record: TurnRecord, now: float) -> list[str]:
        gone = [
            worker
            for worker, attempt in record.attempts.items()
            if now > attempt.heard_at + WORKER_REPORTED_S or self._workers.is_gone(worker, now)
        ]
        if gone:
            self._end_attempts(turn, record, gone)
        return gone

    def _end_attempts(self, turn: Assignment, record: TurnRecord, workers: list[str]) -> None:
        for worker in workers:
            record.attempts.pop(worker, None)
        if not record.attempts and self._turns.roster[turn.client].state != "hung":
            self._hangs.forget(turn.client)

    def _failure_of(self, turn: Assignment, record: TurnRecord, now: float) -> ClientFailed | None:
        suspect = self._suspects.get(turn.client)
        is_back = turn.assignment_id in self._unsent or turn.kind == "initialise"
        if not (suspect and suspect.last and is_back) or record.attempts:
            return None
        if not suspect.is_deadly(self._workers.memory(now, record.failed_on)):
            return None
        return ClientFailed(
            run=turn.run,
            update_id=turn.assignment_id,
            client=turn.client,
            turn=turn.turn,
            base_version=max(0, turn.version),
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
            self._workers.sit_out(self._durations.too_slow(slots, experiment.concurrency, now), now)

    def admit(self, issued: list[Assignment], now: float) -> list[Assignment]:
        """Returns those of these new turns that enter the queue now. ``take`` has the others."""
        if self.look_at == inf:
            return issued
        for turn in issued:
            self._records[turn.assignment_id] = TurnRecord(now, self._next_place())
            self._unsent.pop(turn.assignment_id, None)
            suspect = self._suspects.get(turn.client)
            if suspect and suspect.count >= MAX_CRASHES and now >= suspect.pardon_at:
                suspect.count, suspect.pardons = MAX_CRASHES - 1, suspect.pardons + 1
            if suspect or self._must_wait(turn.assignment_id, now):
                self._unsent[turn.assignment_id] = _Unsent(needs_other_worker=False)
        return [turn for turn in issued if turn.assignment_id not in self._unsent]

    def take(self, version: int, now: float) -> dict[Route, list[Assignment]]:
        """Returns the open turns to send now. Their orders will be those of this version."""
        taken: dict[Route, list[Assignment]] = {}
        for name, unsent in [*self._unsent.items()]:
            if name not in self._turns.open:
                del self._unsent[name]
                continue
            turn, _ = self._turns.open[name]
            record = self._record_of(turn, now)
            is_taken = record.attempts and (
                self.adds_noise
                or not unsent.needs_other_worker
                or self._workers.able(now) <= {*record.failed_on, *record.attempts}  # all pass
            )
            if is_taken or now < unsent.not_before or self._must_wait(name, now):
                continue
            only_for = None
            if suspect := self._suspects.get(turn.client):
                workers = self._workers.memory(now, record.failed_on)
                if suspect.is_deadly(workers) or (suspect.count > 1 and self._has_sent_suspect()):
                    continue
                only_for = tuple(suspect.candidates(workers))
                record.is_doubtful = True
            del self._unsent[name]
            self._note_queued(record, now)
            retries = [turn.model_copy(update={"version": version})] * unsent.number
            taken.setdefault(Route(unsent.needs_other_worker, only_for), []).extend(retries)
        return taken

    def _must_wait(self, name: str, now: float) -> bool:
        first, until = self._starving
        is_behind = now < until and name != first and first in self._records
        return self.is_resuming(now) or (is_behind and not self._records[first].attempts)

    def _has_sent_suspect(self) -> bool:
        """Turns that have died in the slots of one worker must be tried apart."""
        clients = [client for client, suspect in self._suspects.items() if suspect.count > 1]
        turns = filter(None, map(self._turns.open_turn_of, clients))
        return any(turn.assignment_id not in self._unsent for turn in turns)

    def _record_of(self, turn: Assignment, now: float) -> TurnRecord:
        if turn.assignment_id not in self._records:
            self._records[turn.assignment_id] = TurnRecord(now, self._next_place())
        return self._records[turn.assignment_id]

    def _next_place(self) -> int:
        self._last_place += 1
        return self._last_place

    def _note_queued(self, record: TurnRecord, now: float) -> None:
        record.sent_at, record.place = now, self._next_place()
        record.is_unseen, record.is_requeued, record.is_abandoned = True, True, False

    def _note_taken(self, name: str, record: TurnRecord) -> None:
        """Of a turn that has entered the queue twice, nobody knows which entry a worker has."""
        if name not in self._unsent and not record.is_requeued:
            self._taken = max(self._taken, record.place)
