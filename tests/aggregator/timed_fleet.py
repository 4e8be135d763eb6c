"""Machines of different speeds on links of different speeds, around the real coordinator.

A machine does what a worker with one slot does: it takes turns from the shared queue or passes
them, and it uploads and fetches ahead while it trains.
"""

import heapq
import random
from collections import deque
from dataclasses import dataclass, field
from itertools import count, pairwise
from math import inf

import numpy as np

from fluffle.aggregator.coordinator import effects
from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import ClientFailed, ClientUpdate, Event, Experiment
from fluffle.schemas.hang_timeout import FIRST_REPORT_S
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.worker_news import WorkerNews, worker_key
from tests.aggregator.all_orders import RUN

#: The time of a small message, in seconds.
MESSAGE_S = 0.03


@dataclass(eq=False)
class Machine:
    #: The seconds of a client of size 1, and of a model or an update on its link.
    train_s: float
    transfer_s: float = 0.0
    name: str = ""
    gone_at: float = inf
    #: The model that it has or fetches, and when this download ends.
    model: object = None
    model_at: float = 0.0
    prefetched_at: float = -inf
    last_train_s: float = 0.0
    download_s: float = 0.0
    upload_s: float = 0.0
    uploaded_at: float = 0.0
    tried: set = field(default_factory=set)
    passed: set = field(default_factory=set)
    held: set = field(default_factory=set)


@dataclass
class Training:
    machine: Machine
    client: str
    version: int
    began: float
    ended: float
    counts: bool = False


class Fleet:
    """sizes: each client's work. noise: by which share the time of a training varies.
    earlier: a fleet whose updates the ledger has.
    """

    def __init__(self, machines, sizes, tables=(), noise=0.0, seed=0, earlier=None):
        run = {"experiment": {"versions": 10**6}, "evaluation": {"every_updates": 0}}
        tables = run | {"task": {"clients": len(sizes)}} | dict(tables)
        experiment = Experiment.model_validate(tables)
        self.versions = []
        ledger = effects.ResumeState(recent=earlier.versions if earlier else [])
        self.coordinator = Coordinator(experiment, make_strategy(experiment), RUN, ledger)
        self.machines, self.sizes, self.noise = [], sizes, noise
        self.rng = random.Random(seed)
        self.now, self.timer = 0.0, inf
        self.coming, self.numbers = [], count()
        self.queue, self.takers = deque(), deque()
        self.news, self.news_at = WorkerNews(), 0.0
        self.made_at, self.trainings, self.counted = [], [], set()
        self.transfers = self.passes = 0
        self.take(self.coordinator.start(0.0, self.first_weights()))
        for machine in self.rng.sample(machines, len(machines)):
            self.join(machine)
        self.start(self.count_queue())

    def first_weights(self):
        return {"trainable/0": np.zeros(4)}

    def learn(self, client, model):
        """Returns the delta and the number of examples."""
        weights = model.tensors["trainable/0"]
        return {"trainable/0": 0.01 * (100 - weights)}, round(100 * self.sizes[int(client)])

    # ---- time

    def play(self, versions):
        """Returns how long each of these further versions has taken."""
        first = len(self.made_at)
        while len(self.made_at) < first + versions:
            assert self.now < self.made_at[-1] + 10**4, "the run stands still"
            if self.timer < self.coming[0][0]:
                self.now = max(self.now, self.timer)
                self.take(self.coordinator.on_timer(self.now))
                assert self.timer > self.now, "the timer comes for ever"
            else:
                self.now, _, process, value = heapq.heappop(self.coming)
                self.resume(process, value)
            while self.queue and self.takers:
                self.start(self.takers.popleft(), MESSAGE_S, self.queue.popleft())
        return [b - a for a, b in pairwise(self.made_at[first - 1 :])]

    def start(self, process, after_s=0.0, value=None):
        heapq.heappush(self.coming, (self.now + after_s, next(self.numbers), process, value))

    def resume(self, process, value):
        """A process yields the seconds that it sleeps, or None to get a turn."""
        try:
            seconds = process.send(value)
        except StopIteration:
            return
        if seconds is None:
            self.takers.append(process)
        else:
            self.start(process, max(0.0, seconds))

    # ---- machines

    def join(self, machine):
        machine.name = machine.name or f"w{len(self.machines)}"
        self.machines.append(machine)
        self.report(machine)
        self.start(self.slot(machine))
        self.start(self.heartbeats(machine))

    def slot(self, machine):
        while self.now < machine.gone_at:
            turn, sent = yield None
            if self.now >= machine.gone_at:
                return
            if turn.turn in self.news.finished_turns:
                continue
            is_tried = sent.needs_other_worker and turn.turn in machine.tried
            if is_tried or self.backs_off(machine):
                yield from self.pass_on(machine, turn)
            elif turn.turn not in machine.held:
                yield from self.work(machine, turn)

    def backs_off(self, machine):
        return self.now < self.news_at + self.news.backoffs.get(worker_key(machine.name), -inf)

    def pass_on(self, machine, turn):
        self.passes += 1
        yield MESSAGE_S
        answer = ClientFailed(**self.origin(machine, turn, turn.version), reason="passes")
        self.take(self.coordinator.on_pass(answer, self.now))
        if self.backs_off(machine) or turn.turn in machine.passed:
            machine.passed.clear()
            yield 1.0
            while self.backs_off(machine):
                yield 1.0
        else:
            machine.passed.add(turn.turn)

    def work(self, machine, turn):
        began = self.now
        machine.tried.add(turn.turn)
        machine.held.add(turn.turn)
        machine.passed.clear()
        self.start(self.report_turn(machine, turn), FIRST_REPORT_S)
        if began > machine.prefetched_at + machine.transfer_s + 2 or turn.exact_version:
            self.fetch(machine)
        yield machine.model_at - self.now
        model, download_s, machine.download_s = machine.model, machine.download_s, 0.0
        seconds = machine.train_s * self.sizes[int(turn.client)]
        seconds *= self.rng.lognormvariate(0, self.noise)
        training = Training(machine, turn.client, model.version, self.now, self.now + seconds)
        if self.news.prefetch and machine.last_train_s and machine.transfer_s >= 0.05:
            yield min(seconds, machine.last_train_s - 1.2 * machine.transfer_s)
            self.fetch(machine)
            machine.prefetched_at = training.ended
        yield training.ended - self.now
        machine.last_train_s = seconds
        if self.now >= machine.gone_at:
            return
        self.trainings.append(training)
        if turn.turn in self.news.finished_turns:
            machine.held.discard(turn.turn)
            return
        tensors, examples = self.learn(turn.client, model)
        update = ClientUpdate(
            **self.origin(machine, turn, model.version),
            sends=model.plan.sends,
            examples=examples,
            tensors=tensors,
            train_s=seconds,
            download_s=download_s or None,
            upload_s=machine.upload_s or None,
        )
        work_s = self.now - began
        yield machine.uploaded_at - self.now
        upload_s = machine.transfer_s + MESSAGE_S
        machine.uploaded_at = self.now + upload_s
        self.start(self.arrive(machine, update, training), upload_s)
        yield upload_s - (work_s if machine.upload_s >= 0.05 else 0)
        machine.upload_s = upload_s

    def fetch(self, machine):
        if machine.model is None or machine.model.version != self.model.version:
            self.transfers += 1
            machine.model = self.model
            machine.model_at = max(self.now, machine.model_at) + machine.transfer_s
            machine.download_s += machine.transfer_s

    def arrive(self, machine, update, training):
        yield 0.0
        machine.held.discard(update.turn)
        if self.now < machine.gone_at:
            self.transfers += 1
            seen = "ledger" if update.update_id in self.counted else None
            done = self.coordinator.on_update(update, seen, self.now)
            training.counts = effects.Hold(update.update_id) in done
            self.take(done)

    def report_turn(self, machine, turn):
        yield 0.0
        while turn.turn in machine.held and self.now < machine.gone_at:
            if turn.turn not in self.news.finished_turns:
                self.report(machine, turn.client)
            yield 60.0

    def heartbeats(self, machine):
        while self.now < machine.gone_at:
            self.report(machine)
            yield 3.0

    def report(self, machine, client=None):
        kind = "training" if client else "joined"
        event = Event(run=RUN, kind=kind, worker=machine.name, client=client, slots=1)
        examples = round(100 * self.sizes[int(client)]) if client else 0
        if client:
            self.take(self.coordinator.on_report(client, self.now, PauseReport(0, True)))
        promised = 3 if machine.held else None
        self.take(self.coordinator.on_worker(event, self.now, promised, 0, examples))

    def origin(self, machine, turn, version):
        ids = {"update_id": turn.assignment_id, "client": turn.client, "turn": turn.turn}
        return {"run": turn.run, **ids, "base_version": version, "worker": machine.name}

    # ---- the leader

    def count_queue(self):
        while True:
            yield 5.0
            self.coordinator.on_queue(len(self.queue), len(self.machines))

    def take(self, done):
        for effect in done:
            match effect:
                case effects.CallAt(time):
                    self.timer = time
                case effects.Publish(model):
                    if not self.made_at or model.version > self.model.version:
                        self.made_at.append(self.now)
                    self.model = model
                    self.news, self.news_at = self.coordinator.news_for_workers(self.now), self.now
                case effects.MakeVersion(version) if version:
                    self.versions.append(self.coordinator.buffer.closed)
                case effects.Assign(turns):
                    self.queue += [(turn, effect) for turn in turns]
                case effects.Hold(update_id):
                    self.counted.add(update_id)
                case effects.Finish(_, detail):
                    raise AssertionError(detail)

    # ---- figures

    def busy(self):
        seconds = sum(one.ended - one.began for one in self.trainings)
        return seconds / len(self.machines) / self.now
