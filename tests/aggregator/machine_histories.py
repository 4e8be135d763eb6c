"""Draws what happens to machines during a run, and plays it to the coordinator.

    python -m tests.aggregator.machine_histories [COUNT]

The queue has RabbitMQ's expiry and its limit of deliveries, and the leader learns its length late.
The oracle is the same run on one healthy worker, on which a deadly client only raises an error.
"""

import random
import sys
from collections import deque
from copy import deepcopy
from dataclasses import dataclass, field
from math import inf

import numpy as np

from fluffle.aggregator.coordinator import effects
from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.broker.topology import DELIVERY_LIMIT
from fluffle.schemas import Assignment, ClientFailed, ClientUpdate, Event, Experiment
from fluffle.schemas.wire.pause_header import PauseReport
from tests.aggregator.all_orders import RUN, WEIGHTS

CLIENTS, VERSIONS, TICK_S = 6, 4, 0.5
COHORT = {"participation": {"mode": "cohort"}}
SETTINGS = {
    "rounds": COHORT | {"aggregation": {"strategy": "fedavg"}},
    "sampled rounds": {
        "participation": {"mode": "cohort", "sampling_rate": 0.5},
        "aggregation": {"strategy": "fedavg"},
    },
    "deterministic rounds": COHORT
    | {"aggregation": {"strategy": "fedavg", "deterministic": True, "on_deadline": "extend"}},
    "asynchronous": {"aggregation": {"strategy": "fedbuff", "quorum": 3}},
}
TROUBLES = ("outage", "vanish", "flap", "scale_down", "scale_up", "sleep", "restart", "expire")


@dataclass
class Message:
    turn: Assignment
    sent: effects.Assign
    expires_at: float
    deliveries: int = 0


@dataclass
class Machine:
    name: str
    memory: int
    slowness: float = 1.0
    #: Whether its process has a new name after each death.
    renames: bool = False
    is_broken: bool = False
    held: Message | None = None
    base: tuple = ()
    worked_s: float = 0.0
    #: It is away until this time. The broker notices that at ``noticed_at``.
    back_at: float = -inf
    noticed_at: float = inf
    reports_at: float = 0.0
    passes_until: float = 0.0
    tried: set = field(default_factory=set)


class History:
    """needs: the memory of each client. With less, a training kills its worker, or only fails."""

    def __init__(self, tables, machines, seconds=1.0, needs=(0,) * CLIENTS, kills=False):
        run = {"experiment": {"versions": 10**6}, "evaluation": {"every_updates": 0}}
        self.experiment = Experiment.model_validate(run | {"task": {"clients": CLIENTS}} | tables)
        self.machines, self.seconds, self.needs, self.kills = machines, seconds, needs, kills
        self.now, self.epoch = 0.0, 0
        self.queue, self.crash_reports = deque(), []
        self.ledger, self.stored, self.unacked = effects.ResumeState(), set(), {}
        self.models, self.trainings, self.log = {}, [], []
        self.crashes = 0
        self.restart()

    # ---- troubles

    def outage(self, seconds, unnoticed_s=0.0):
        for machine in self.machines:
            self.switch_off(machine, seconds, unnoticed_s)

    def vanish(self, seconds):
        self.outage(seconds, unnoticed_s=60.0)

    def flap(self, _):
        for _ in range(DELIVERY_LIMIT + 1):
            self.outage(TICK_S)
            self.tick()

    def scale_down(self, seconds):
        for machine in self.machines[1:]:
            self.switch_off(machine, 10 * seconds)

    def scale_up(self, _):
        """No run can wait for a large machine that may never return, so it is replaced."""
        like = self.machines[-1 if self.machines[0] in self.present() else 0]
        self.machines.append(Machine(f"w{len(self.machines)}", like.memory))

    def sleep(self, seconds):
        self.now += 200 * seconds

    def expire(self, _):
        self.queue.clear()

    def restart(self, _=None):
        self.epoch += 1
        self.run = RUN.model_copy(update={"epoch": self.epoch})
        self.strategy = make_strategy(self.experiment)
        self.coordinator = Coordinator(
            self.experiment, self.strategy, self.run, deepcopy(self.ledger)
        )
        self.queue.clear()
        known = [one.name for one in self.machines if self.epoch > 1]
        self.coordinator.expect_workers(known, self.now)
        self.take(self.coordinator.start(self.now, WEIGHTS))
        again, self.unacked = self.unacked, {}
        for update in again.values():
            self.deliver(update)
        for machine in self.present():
            self.report(machine, names_turn=True)

    def switch_off(self, machine, seconds, unnoticed_s=0.0):
        if machine.back_at <= self.now:
            machine.noticed_at = self.now + min(seconds, unnoticed_s)
        machine.back_at = machine.reports_at = max(machine.back_at, self.now + seconds)
        machine.tried.clear()

    # ---- time

    def present(self):
        return [machine for machine in self.machines if machine.back_at <= self.now]

    def tick(self):
        self.now += TICK_S
        for machine in self.machines:
            if machine.noticed_at <= self.now:
                message, machine.held, machine.noticed_at = machine.held, None, inf
                if message and message.deliveries < DELIVERY_LIMIT:
                    message.deliveries += 1
                    self.queue.appendleft(message)
        connected = [m for m in self.machines if m.back_at <= self.now or m.noticed_at < inf]
        if self.now % 5 == 0:
            self.coordinator.on_queue(len(self.queue), len(connected))
        if self.now >= self.timer:
            self.take(self.coordinator.on_timer(self.now))
        while self.crash_reports and self.crash_reports[0][0] <= self.now:
            self.take(self.coordinator.on_crash(*self.crash_reports.pop(0)[1:], self.now))
        for machine in self.present():
            self.work(machine)
        for machine in sorted(connected, key=lambda one: one.passes_until):
            if self.queue and not machine.held and machine.passes_until <= self.now:
                self.give(machine, self.queue.popleft())

    def play(self, seconds=inf, versions=VERSIONS):
        for _ in range(int(min(seconds, 5000) / TICK_S)):
            if len(self.models) > versions:
                break
            self.tick()
        return self

    # ---- workers

    def give(self, machine, message):
        turn, sent = message.turn, message.sent
        is_old = turn.run != self.run or (turn.exact_version and turn.version < self.model[0])
        machine.passes_until = self.now
        if message.expires_at < self.now:
            return
        if machine.back_at > self.now:
            machine.held = message
        elif not is_old:
            key = turn.assignment_id, self.epoch
            was_lost = message.deliveries > 0
            is_for_others = sent.only_for and machine.name not in sent.only_for
            if was_lost or is_for_others or (sent.needs_other_worker and key in machine.tried):
                machine.passes_until = self.now + 1
                answer = ClientFailed(**self.origin(machine, turn, turn.version), reason="passes")
                self.take(self.coordinator.on_pass(answer, self.now, was_lost))
            else:
                machine.held, machine.base, machine.worked_s = message, self.model, 0.0
                machine.tried.add(key)
                self.trainings.append((turn.client, self.model[0]))

    def work(self, machine):
        machine.worked_s += TICK_S
        is_due = bool(machine.held) and machine.worked_s % 60 == 2
        if is_due or machine.reports_at <= self.now:
            self.report(machine, is_due)
        if not machine.held or machine.worked_s < self.seconds * machine.slowness:
            return
        turn, (version, weights) = machine.held.turn, machine.base
        fits = self.needs[int(turn.client)] <= machine.memory and not machine.is_broken
        if not fits and self.kills:
            self.crashes += 1
            crash = Event(run=self.run, kind="left", worker=machine.name, client=turn.client)
            self.crash_reports.append((self.now + 1.5, crash, machine.memory))
            if machine.renames:
                machine.name = f"{machine.name.partition('-')[0]}-{self.crashes}"
            self.switch_off(machine, 3.0)
            return
        machine.held = None
        origin = self.origin(machine, turn, version)
        if not fits:
            self.deliver(ClientFailed(**origin, reason="no memory"))
            return
        # Whole numbers add up alike in any order. A failed client may use up numbers of turns.
        step = 60 * (9 + int(turn.client) + (0 if any(self.needs) else turn.turn % 7))
        tensors = {name: np.floor(array) % 3 * 60 + step for name, array in weights.items()}
        facts = {"sends": self.strategy.sends, "train_s": machine.worked_s, "examples": 1}
        self.deliver(ClientUpdate(**origin, **facts, tensors=tensors))

    def report(self, machine, names_turn):
        client = machine.held.turn.client if machine.held and names_turn else None
        promised = 3 if machine.held else None
        machine.reports_at = self.now + (promised or 60)
        kind = "training" if client else "joined"
        event = Event(run=self.run, kind=kind, worker=machine.name, client=client, slots=1)
        if client:
            self.take(self.coordinator.on_report(client, self.now, PauseReport(0, True)))
        self.take(self.coordinator.on_worker(event, self.now, promised, machine.memory))

    def origin(self, machine, turn, version):
        ids = {"update_id": turn.assignment_id, "client": turn.client, "turn": turn.turn}
        return {"run": turn.run, **ids, "base_version": version, "worker": machine.name}

    # ---- the leader

    def deliver(self, answer):
        is_seen = answer.update_id in self.stored or answer.update_id in self.unacked
        self.answer = answer
        self.take(self.coordinator.on_update(answer, "ledger" if is_seen else None, self.now))

    def take(self, done):
        for effect in done:
            match effect:
                case effects.CallAt(time):
                    self.timer = time
                case effects.Hold(update_id):
                    self.unacked[update_id] = self.answer
                case effects.MakeVersion(version, state, _, _, turn):
                    state = {name: array.copy() for name, array in state.items()}
                    self.ledger = effects.ResumeState(version, state, turn)
                    self.stored |= self.unacked.keys()
                    self.unacked = {}
                case effects.Publish(model):
                    self.model = model.version, model.tensors
                    self.models[model.version] = model.tensors["trainable/0"].tobytes()
                case effects.Assign(turns, expires_s):
                    self.queue += [Message(turn, effect, self.now + expires_s) for turn in turns]
                case _:
                    self.log.append(effect)

    def all_of(self, kind):
        return [effect for effect in self.log if isinstance(effect, kind)]


def check(seed: int) -> None:
    """Raises: AssertionError if the machines of this history have changed the result."""
    rng = random.Random(seed)
    setting = rng.choice(sorted(SETTINGS))
    machines = [Machine(f"w{n}", 8, rng.choice([1, 1, 4])) for n in range(rng.randint(1, 8))]
    needs = [0] * CLIENTS
    # The first machine is never scaled away, and may be the only large one.
    machines[0].memory = rng.choice([8, 32])
    if rng.random() < 0.5 and (machines[0].memory > 8 or setting == "rounds"):
        needs[rng.randrange(CLIENTS)] = 16
    seconds = rng.choice([0.5, 1.5, 5.0, 30.0])
    for machine in machines[1:]:  # the large machine must be recognised when it returns
        machine.renames = seed % 2 == 0
    history = History(SETTINGS[setting], machines, seconds, needs, kills=rng.random() < 0.6)
    story = [seed, setting, seconds, needs, history.kills]
    for _ in range(rng.randint(1, 5)):
        history.play(rng.uniform(0.5, 4 * seconds))
        story.append((history.now, rng.choice(TROUBLES), rng.choice([5, 25, 200])))
        getattr(history, story[-1][1])(story[-1][2])
    history.play()
    assert not history.all_of(effects.RecordDropouts | effects.Finish), story
    assert history.crashes <= 5 * len(story[4:]), story
    if setting == "asynchronous":
        before = set(history.stored)
        for _ in range(100):
            history.play(20, versions=inf)
            if len({name.rpartition(":")[2] for name in history.stored - before}) == CLIENTS:
                return
        raise AssertionError(f"a client starves: {story}")
    oracle = History(SETTINGS[setting], [Machine("w", machines[0].memory)], needs=needs).play()
    assert len(oracle.models) > VERSIONS
    assert oracle.models.items() <= history.models.items(), story


if __name__ == "__main__":
    for number in range(int(sys.argv[1]) if sys.argv[1:] else 1000):
        try:
            check(number)
        except AssertionError as error:
            print(error, flush=True)
