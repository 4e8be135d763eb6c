"""Lets workers take, finish, fail and lose turns in every order, and judges what the coordinator
makes of it.

    python -m tests.aggregator.all_orders_of_workers [DEPTH]

The oracle knows which worker can train which client, and which machine has vanished. Each order is
continued in a fair way until two further versions exist.
"""

import copy
import sys
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Any

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import (
    Assign,
    BlameWorker,
    CallAt,
    Finish,
    Hold,
    MakeVersion,
    Publish,
    RecordFailure,
    ResumeState,
)
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import Assignment, ClientFailed, ClientUpdate, Event, Experiment
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.worker_news import worker_key
from tests.aggregator.all_orders import RUN, WEIGHTS

CLIENTS = "012"
ROUNDS = {"participation": {"mode": "cohort"}, "aggregation": {"strategy": "fedavg"}}
DETERMINISTIC = {"strategy": "fedavg", "deterministic": True, "on_deadline": "extend"}
SETTINGS: dict[str, dict[str, Any]] = {
    "rounds": ROUNDS,
    "deterministic rounds": {**ROUNDS, "aggregation": DETERMINISTIC},
    "asynchronous": {},
    "with noise": {**ROUNDS, "dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0, "trainings": 1000}},
}
#: The clients that each worker can train.
FLEETS = {
    "healthy": ("012", "012", "012"),
    "one is broken": ("012", ""),
    "two are broken": ("", "012", ""),
    "each lacks a client": ("01", "12"),
    "only one is large": ("01", "01", "012"),
    "a bad client": ("01", "01", "01"),
    "a bad client and a broken worker": ("01", "", "01"),
}
#: In seconds: the event "time passes", a worker's reports, and the broker's heartbeats.
PASSES_S = 5
FIRST_REPORT_S = 2
SIGN_S = 3
AGAIN_S = 60
MISSED_S = 60


@dataclass
class Worker:
    name: str
    can_train: str
    #: The turn in its slot, and when it was taken.
    turn: Assignment | None = None
    began: float = 0.0
    base: int = 0
    reports_at: float = AGAIN_S
    heartbeat_at: float = inf
    #: The turn whose slot is free again, while its update is on its way.
    uploads: ClientUpdate | None = None
    pauses_until: float = -inf
    backs_off_until: float = -inf
    vanished_at: float = inf
    tried: set[str] = field(default_factory=set)
    passed: set[str] = field(default_factory=set)


class World:
    def __init__(self, tables: dict[str, Any], fleet: tuple[str, ...]) -> None:
        run = {"experiment": {"versions": 10**6}, "evaluation": {"every_updates": 0}}
        self.experiment = Experiment.model_validate({**run, "task": {"clients": 3}, **tables})
        self.strategy = make_strategy(self.experiment)
        self.coordinator = Coordinator(self.experiment, self.strategy, RUN, ResumeState())
        self.in_rounds = self.experiment.participation.mode == "cohort"
        self.workers = [Worker(f"w{n}", able) for n, able in enumerate(fleet)]
        self.queue: deque[tuple[Assignment, bool]] = deque()
        self.now = self.timer = 0.0
        self.version = 0
        self.finished_turns: list[int] = []
        self.counted: set[str] = set()
        self.in_buffer: set[str] = set()
        self.updates_of_turn: Counter[str] = Counter()
        self.history: tuple[str, ...] = ()
        self.take(self.coordinator.start(0.0, WEIGHTS))
        for worker in self.workers:
            self.report(worker)

    def copy(self) -> World:
        constants = self.experiment, self.strategy, RUN, self.coordinator.plan
        turns = [turn.assignment for turn in self.coordinator.turns.open.values()]
        return copy.deepcopy(self, {id(one): one for one in (*constants, *turns)})

    # ---- events

    @property
    def alive(self) -> list[Worker]:
        return [worker for worker in self.workers if worker.vanished_at == inf]

    def takers(self) -> list[Worker]:
        """The workers to which the broker can give a turn now."""
        return [
            worker
            for worker in self.workers
            if self.queue and worker.turn is None and worker.pauses_until <= self.now
            if self.now < worker.vanished_at + MISSED_S
        ]

    def events(self) -> Iterator[tuple[int, str]]:
        if takers := self.takers():  # the broker does not wait
            yield from ((self.workers.index(worker), "takes") for worker in takers)
            return
        yield 0, "time passes"
        for number, worker in enumerate(self.workers):
            if worker not in self.alive:
                continue
            if worker.uploads:
                yield number, "delivers"
            elif worker.turn:
                yield number, "answers"
                if worker.turn.client in worker.can_train:
                    yield number, "overlaps"
            # One machine may vanish if the others can train all clients.
            others = "".join(one.can_train for one in self.workers if one is not worker)
            if len(self.alive) == len(self.workers) and set(others) >= set(CLIENTS):
                yield number, "vanishes"

    def happen(self, number: int, event: str) -> None:
        worker = self.workers[number]
        self.history += (event if event == "time passes" else f"{worker.name} {event}",)
        if event == "time passes":
            self.let_pass(PASSES_S)
        elif event == "takes":
            self.give(worker, *self.queue.popleft())
        elif event == "vanishes":
            worker.vanished_at = self.now
        elif event == "delivers":
            self.deliver(worker)
        else:
            self.end_training(worker)
            if event == "answers" and worker.uploads:
                self.deliver(worker)

    def is_useless(self, turn: Assignment) -> bool:
        return turn.turn in self.finished_turns or (self.in_rounds and turn.version < self.version)

    def give(self, worker: Worker, turn: Assignment, needs_other_worker: bool) -> None:
        if worker not in self.alive:
            worker.turn = turn
        elif self.is_useless(turn):
            pass
        elif worker.backs_off_until > self.now or (
            needs_other_worker and turn.assignment_id in worker.tried
        ):
            if turn.assignment_id in worker.passed or worker.backs_off_until > self.now:
                worker.pauses_until = max(self.now + 1, worker.backs_off_until)
                worker.passed.clear()
            else:
                worker.passed.add(turn.assignment_id)
            answer = ClientFailed(**self.origin(worker, turn), reason="passes")
            self.take(self.coordinator.on_pass(answer, self.now))
        else:
            worker.turn, worker.began, worker.base = turn, self.now, self.version
            worker.reports_at = self.now + FIRST_REPORT_S
            worker.passed.clear()
            worker.tried.add(turn.assignment_id)

    def origin(self, worker: Worker, turn: Assignment) -> dict[str, Any]:
        ids = {"update_id": turn.assignment_id, "client": turn.client, "turn": turn.turn}
        return {"run": RUN, **ids, "base_version": worker.base, "worker": worker.name}

    def end_training(self, worker: Worker) -> None:
        turn, worker.turn = worker.turn, None
        origin = self.origin(worker, turn)
        if turn.client not in worker.can_train:
            failure = ClientFailed(**origin, reason="no memory")
            self.take(self.coordinator.on_update(failure, None, self.now))
        elif turn.turn not in self.finished_turns:
            facts = {"sends": self.strategy.sends, "train_s": self.now - worker.began}
            worker.uploads = ClientUpdate(**origin, **facts, examples=10, tensors=WEIGHTS)

    def deliver(self, worker: Worker) -> None:
        update, worker.uploads = worker.uploads, None
        self.updates_of_turn[update.update_id] += 1
        if self.experiment.dp_sgd:
            assert self.updates_of_turn[update.update_id] == 1, self.story("a second noise")
        seen_in = "ledger" if update.update_id in self.counted else None
        self.take(self.coordinator.on_update(update, seen_in, self.now))

    def report(self, worker: Worker) -> None:
        work = [one for one in (worker.turn, worker.uploads) if one]
        clients = []
        if self.now >= worker.reports_at:
            worker.reports_at = self.now + AGAIN_S
            clients = [one.client for one in work if one.turn not in self.finished_turns]
        promised = SIGN_S if work else None
        worker.heartbeat_at = self.now + (promised or inf)
        for client in clients or [None]:
            kind = "training" if client else "joined"
            event = Event(run=RUN, kind=kind, worker=worker.name, client=client, slots=1)
            if client:
                self.take(self.coordinator.on_report(client, self.now, PauseReport(0, True)))
            self.take(self.coordinator.on_worker(event, self.now, promised))

    def let_pass(self, seconds: float) -> None:
        """The time stops as soon as the broker can deliver a turn."""
        end = self.now + seconds
        while self.now < end and not self.takers():
            self.now += 0.5
            for worker in self.workers:
                if worker in self.alive and self.now >= min(worker.reports_at, worker.heartbeat_at):
                    self.report(worker)
                elif self.now >= worker.vanished_at + MISSED_S:
                    turns = self.coordinator.turns.open
                    lost = turns.get(worker.uploads.update_id) if worker.uploads else None
                    held = filter(None, (worker.turn, lost and lost.assignment))
                    self.queue.extendleft((turn, False) for turn in held)
                    worker.turn = worker.uploads = None
            if self.now >= self.timer:
                self.take(self.coordinator.on_timer(self.now))

    # ---- the oracle

    def take(self, effects: list[Any]) -> None:
        for effect in effects:
            match effect:
                case Hold(update_id):
                    assert update_id not in self.counted, self.story("a turn counts twice")
                    self.counted.add(update_id)
                    self.in_buffer.add(update_id.rpartition(":")[2])
                case MakeVersion(version) if version:
                    self.judge_version()
                    self.version = version
                    self.in_buffer.clear()
                case Publish():
                    news = self.coordinator.news_for_workers(self.now)
                    self.finished_turns = list(news.finished_turns)
                    for worker in self.workers:
                        worker.backs_off_until = self.now + news.backoffs.get(
                            worker_key(worker.name), 0
                        )
                case Assign(turns, _, needs_other_worker):
                    self.queue += [(turn, needs_other_worker) for turn in turns]
                case RecordFailure(failure):
                    is_bad = failure.client not in self.trainable
                    assert is_bad, self.story("a client is blamed for its worker's failure")
                case BlameWorker(name, client):
                    can_train = self.workers[int(name[1:])].can_train
                    assert client not in can_train, self.story("a healthy worker is blamed")
                case CallAt(time):
                    self.timer = time
                case Finish(_, detail):
                    raise AssertionError(self.story(detail))

    @property
    def trainable(self) -> set[str]:
        return {client for worker in self.alive for client in worker.can_train}

    def judge_version(self) -> None:
        # With noise, only the broker may give away the turn of a machine that has vanished.
        may_lack = self.experiment.dp_sgd and len(self.alive) < len(self.workers)
        if self.in_rounds and not may_lack:
            assert self.in_buffer >= self.trainable, self.story("a round lacks a client")

    def judge_end(self) -> None:
        """From now on, each training takes a second. Changes this world."""
        self.history += ("…",)
        version, end = self.version, self.now + 4 * MISSED_S
        while self.version < version + 2:
            assert self.now < end, self.story("no version is made")
            while takers := self.takers():  # in rotation, as RabbitMQ does
                self.give(min(takers, key=lambda one: one.began), *self.queue.popleft())
            self.let_pass(0.5)
            for worker in self.alive:
                if worker.uploads:
                    self.deliver(worker)
                if worker.turn and self.now >= worker.began + 1:
                    self.end_training(worker)

    def story(self, fault: str) -> str:
        return f"{fault} at {self.now} s, after: {'; '.join(self.history)}"


def explore(tables: dict[str, Any], fleet: tuple[str, ...], depth: int) -> int:
    """Tries all orders of so many events, in a new run and in one with two versions. The broker's
    choices among idle workers come on top. Returns the number of orders.
    """
    new = World(tables, fleet)
    later = new.copy()
    later.judge_end()
    worlds = [(new, depth), (later, depth)]
    orders = 0
    while worlds:
        world, left = worlds.pop()
        if not left:
            world.judge_end()
            orders += 1
            continue
        events = list(world.events())
        if not world.history and world.takers():
            events = events[:1]  # at first, all turns are alike
        for number, event in events:
            after = world.copy() if len(events) > 1 else world
            after.happen(number, event)
            worlds.append((after, left - (event != "takes")))
    return orders


def cases() -> Iterator[tuple[str, str]]:
    """A deterministic round cannot go on without a client."""
    for setting in SETTINGS:
        for fleet in FLEETS:
            if not (setting == "deterministic rounds" and "bad client" in fleet):
                yield setting, fleet


if __name__ == "__main__":
    for setting, fleet in cases():
        count = explore(SETTINGS[setting], FLEETS[fleet], int(sys.argv[1]) if sys.argv[1:] else 4)
        print(f"{setting}, {fleet}: {count:,} orders", flush=True)
