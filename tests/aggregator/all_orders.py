"""Lets three clients do everything in every order, and judges when the coordinator makes versions.

    python -m tests.aggregator.all_orders [DEPTH]

The oracle knows what each client really does, and the limits that docs/concepts.md states. It sees
only the coordinator's effects. Orders that lead to the same state are continued once.
"""

import copy
import sys
from collections.abc import Iterator
from dataclasses import astuple, dataclass
from math import inf
from typing import Any

import numpy as np

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import (
    Assign,
    CallAt,
    Finish,
    Hold,
    MakeVersion,
    ResumeState,
)
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import ClientFailed, ClientUpdate, Experiment, RunStamp
from fluffle.schemas.messages import site_update_id
from fluffle.schemas.study.proposals import BUDGET_SPENT
from fluffle.schemas.wire.pause_header import PauseReport

RUN = RunStamp(run_id="run", run_started=1, epoch=1)
WEIGHTS = {"trainable/0": np.ones(1, np.float32)}
SITES = {"task": {"clients": 0}, "participation": {"residents": list("abc")}}
ROUNDS = {**SITES, "participation": {"residents": list("abc"), "mode": "cohort"}}
TWICE = {"dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0, "trainings": 2}}
SETTINGS: dict[str, dict[str, Any]] = {
    "sites": SITES,
    "rounds of sites": ROUNDS,
    "two updates at least": {**ROUNDS, "aggregation": {"min_updates": 2}},
    "a deadline": {**SITES, "aggregation": {"deadline_s": 100.0, "strategy": "fedbuff"}},
    "rounds of a pool": {"task": {"clients": 3}, "participation": {"mode": "cohort"}},
    "a pool": {"task": {"clients": 3}, "participation": {"once_per_version": True}},
}
#: Settings in which few events end a run.
ENDING: dict[str, dict[str, Any]] = {
    "all sites": {**SITES, "aggregation": {"min_updates": 3}},
    "two trainings of a site": {**SITES, **TWICE},
    "two trainings in a pool": {
        "task": {"clients": 3},
        "participation": {"mode": "cohort"},
        **TWICE,
    },
}
#: The limits of the manual, in seconds.
FIRST_SIGN_S = 10
SILENT_S = {"site": 30, "pooled": 90}
FIRST_TRAINING_S = 600
LAST_UPDATE_S = 15
#: Two clients may end a round without the third, unless it is so many versions behind.
MOST_BEHIND = 3
#: How often clients report, and how long the event "time passes" lasts.
REPORT_S = 20
PASSES_S = 40

#: What a client can do next, by what it does now.
EVENTS = {
    "trains": ("answers", "fails", "hangs", "dies", "leaves", "says no", "declines"),
    "hangs": ("answers", "dies", "leaves"),
    "idles": ("dies", "leaves", "says no", "declines"),
    "fails": ("leaves",),
    "dies": ("returns",),
    "leaves": ("returns",),
    "says no": ("returns",),
    "declines": ("returns",),
}
POOLED_EVENTS = {"trains": ("answers", "fails", "hangs", "dies"), "hangs": ("answers", "dies")}


@dataclass
class Player:
    does: str = "idles"
    #: When it began to do this, and when its training began.
    since: float = 0.0
    began: float = 0.0
    base: int = 0
    #: Its longest training; None before the first.
    longest_s: float | None = None
    #: Whether a version was made after the wait for it had ended.
    is_given_up: bool = False
    #: The newest base version of its counted updates.
    counted: int = -1
    starts: int = 0
    #: How many more updates it may send.
    left: float = inf


class World:
    def __init__(self, tables: dict[str, Any]) -> None:
        tables = {"experiment": {"versions": 100}, "evaluation": {"every_updates": 0}, **tables}
        self.experiment = Experiment.model_validate(tables)
        strategy = make_strategy(self.experiment)
        self.coordinator = Coordinator(self.experiment, strategy, RUN, ResumeState())
        self.constants = (self.experiment, strategy, RUN, self.coordinator.plan)
        self.has_sites = bool(self.experiment.residents)
        left = tables.get("dp_sgd", {}).get("trainings", inf)
        self.players = {name: Player(left=left) for name in ("abc" if self.has_sites else "012")}
        self.turns: dict[str, Any] = {}
        self.now = self.timer = self.version_at = self.sign_at = 0.0
        self.version = self.held = 0
        self.is_over = False
        self.history: tuple[str, ...] = ()
        self.take(self.coordinator.start(0.0, WEIGHTS))
        for name in self.experiment.residents:
            self.happen(name, "returns")

    def copy(self) -> World:
        return copy.deepcopy(self, {id(one): one for one in self.constants})

    # ---- events

    def events(self) -> Iterator[tuple[str, str]]:
        yield "time", "passes"
        for name, player in self.players.items():
            for event in (EVENTS if self.has_sites else POOLED_EVENTS).get(player.does, ()):
                yield name, event

    def happen(self, name: str, event: str) -> None:
        self.history += (f"{name} {event}",)
        if name == "time":
            self.let_pass(PASSES_S)
            return
        player = self.players[name]
        was_at_work = player.does == "trains"
        player.since = self.now
        player.does = event
        player.is_given_up &= event == "dies"
        coordinator = self.coordinator
        if event == "answers":
            self.answer(name, player)
        elif event == "fails":
            failure = ClientFailed(**self.origin(name), reason="no memory")
            self.sign_at = self.now
            # A site's service ends if its first training fails.
            player.does = "says no" if self.has_sites and player.counted < 0 else "fails"
            self.take(coordinator.on_update(failure, None, self.now))
        elif event == "leaves":
            self.take(coordinator.on_left(name, self.now))
        elif event == "says no":
            self.take(coordinator.on_unable(name, "0 trainings are left", self.now))
        elif event == "declines":
            self.take(coordinator.on_unable(name, BUDGET_SPENT, self.now))
            if was_at_work:  # it still reports while it ends its training process
                self.take(coordinator.on_report(name, self.now, PauseReport(0)))
        elif event == "returns":
            player.starts += 1
            player.does = "idles"
            self.sign_at = self.now
            if player.counted < self.version:
                self.begin(player)
            self.take(coordinator.on_joined(name, self.now))
        self.judge_wait()

    def answer(self, name: str, player: Player) -> None:
        took_s = self.now - player.began
        facts = {"sends": self.constants[1].sends, "examples": 10, "train_s": took_s}
        update = ClientUpdate(**self.origin(name), **facts, tensors=WEIGHTS)
        player.longest_s = max(took_s, player.longest_s or 0.0)
        player.left -= 1
        player.does = "idles" if player.left else "is done"
        player.starts = 0
        self.sign_at = self.now
        if self.has_sites and player.left and player.base < self.version:
            self.begin(player)
        effects = self.coordinator.on_update(update, None, self.now)
        if any(isinstance(effect, Hold) for effect in effects):
            player.counted = update.base_version
        self.take(effects)

    def origin(self, name: str) -> dict[str, Any]:
        base = self.players[name].base
        about = {"run": RUN, "client": name, "base_version": base, "worker": name}
        if self.has_sites:
            return {**about, "update_id": site_update_id("run", name, base, 0), "turn": 1}
        return {**about, "update_id": self.turns[name].assignment_id, "turn": self.turns[name].turn}

    def begin(self, player: Player) -> None:
        player.does = "trains"
        player.since = player.began = self.now
        player.base = self.version

    def let_pass(self, seconds: float) -> None:
        """Each training is reported at once, and then regularly."""
        end = self.now + seconds
        while not self.is_over:
            for name, player in self.players.items():
                if player.does in ("trains", "hangs"):
                    still_s = self.now - player.since if player.does == "hangs" else 0
                    pause_report = PauseReport(int(still_s), has_steps=True)
                    self.take(self.coordinator.on_report(name, self.now, pause_report))
            self.judge_wait()
            if self.now >= end:
                return
            next_report = self.now + REPORT_S
            while self.timer <= next_report and not self.is_over:
                assert self.timer > self.now, self.story("a timer does not move on")
                self.now = self.timer
                self.take(self.coordinator.on_timer(self.now))
                self.judge_wait()
            self.now = next_report

    def take(self, effects: list[Any]) -> None:
        for effect in effects:
            match effect:
                case Hold():
                    self.held += 1
                case MakeVersion(version) if version:
                    self.judge_version()
                    self.begin_version(version)
                case Assign(turns):
                    for turn in turns:
                        self.give(turn)
                case CallAt(time):
                    self.timer = time
                case Finish(status, detail):
                    self.judge_finish(status, detail)
                    self.is_over = True

    def begin_version(self, version: int) -> None:
        for player in self.players.values():
            # Nobody can know that a site has died after its answer.
            is_missed = self.has_sites and player.counted < self.version
            player.is_given_up |= is_missed and not self.may_be_awaited(player)
        self.version = version
        self.version_at = self.sign_at = self.now
        self.held = 0
        for player in self.players.values():
            if self.has_sites and player.does in ("idles", "fails"):
                player.is_given_up = False
                self.begin(player)

    def give(self, turn: Any) -> None:
        """A client that is dead does the same in each turn."""
        player = self.players[turn.client]
        does = player.does
        assert does != "hangs", self.story("a client that hangs may occupy a second slot")
        assert player.left, self.story("a client gets a turn beyond its limit")
        self.turns[turn.client] = turn
        self.begin(player)
        if does == "dies":
            player.does = does

    # ---- the oracle

    def may_be_awaited(self, player: Player) -> bool:
        """Whether the client can answer, or the aggregator cannot know better yet."""
        if player.does == "trains":
            return True
        if player.does not in ("hangs", "dies") or player.is_given_up:
            return False
        limit_s = SILENT_S["site" if self.has_sites else "pooled"]
        if player.does == "hangs":
            is_first = player.longest_s is None
            limit_s = FIRST_TRAINING_S if is_first else max(limit_s, 3 * player.longest_s)
        first_sign_s = self.experiment.aggregation.deadline_s or FIRST_SIGN_S
        return self.now < max(player.since + limit_s, self.sign_at + first_sign_s)

    @property
    def deadline(self) -> float:
        """The first time at which a deadline that the user has set can have passed."""
        return self.version_at + (self.experiment.aggregation.deadline_s or inf)

    @property
    def has_enough(self) -> bool:
        return not self.is_over and self.held >= self.experiment.aggregation.min_updates

    def doing(self, *activities: str) -> dict[str, Player]:
        return {name: one for name, one in self.players.items() if one.does in activities}

    @property
    def can_make_version(self) -> bool:
        """Whether the buffer gets enough updates if all come back that have not declined."""
        out = self.doing("declines", "is done")
        oldest = self.version if self.experiment.participation.mode == "cohort" else 0
        coming = [
            base
            for name, player in self.players.items()
            for base in range(oldest, self.version + 1)
            if name not in out and base > player.counted
        ]
        return self.held + len(coming) >= self.experiment.aggregation.min_updates

    def judge_finish(self, status: str, detail: str) -> None:
        if not self.has_sites and self.coordinator._run.failures.tried_enough:
            return
        assert not self.can_make_version, self.story("a run ends that could go on")
        declined = self.doing("declines")
        has_waited = all(self.now >= one.since + LAST_UPDATE_S for one in declined.values())
        assert has_waited, self.story("a run ends before a last update can arrive")
        if self.doing("is done"):
            assert status == "finished", self.story("a run fails that has done what was planned")
        else:
            names = f"without {', '.join(declined)} (privacy budget spent)"
            assert (status, names in detail) == ("failed", True), self.story(detail)

    def judge_wait(self) -> None:
        if not (self.is_over or self.can_make_version):
            last = max((one.since for one in self.doing("declines").values()), default=-inf)
            assert self.now < last + LAST_UPDATE_S, self.story("a run waits that cannot go on")
        if self.has_enough:
            can_answer = any(map(self.may_be_awaited, self.players.values()))
            assert can_answer, self.story("a version waits, but no client can answer")

    def judge_version(self) -> None:
        assert self.has_enough, self.story("a version has too few updates")
        if self.held < 3 and self.now < self.deadline:
            at_work = [p for p in self.players.values() if p.does == "trains" and p.starts <= 3]
            if self.experiment.has_grace and self.held >= 2:
                at_work = [one for one in at_work if self.version - one.base >= MOST_BEHIND]
            assert not at_work, self.story("a version goes on without a client that is at work")

    def judge_end(self) -> None:
        """Nobody makes progress any more. Changes this world."""
        if not self.has_enough:
            return
        for name, player in self.players.items():
            if player.does == "trains":
                self.happen(name, "hangs")
        version = self.version
        longest_s = max(player.longest_s or 0.0 for player in self.players.values())
        end = self.now + FIRST_TRAINING_S + 3 * longest_s + REPORT_S
        while self.version == version and self.now < end:
            self.let_pass(REPORT_S)
        assert self.version > version, self.story("a wait does not end")

    def story(self, fault: str) -> str:
        return f"{fault} at {self.now} s, after: {'; '.join(self.history)}"

    def key(self) -> Any:
        """Equal for two worlds with the same future, whatever their clients' names."""
        coordinator = self.coordinator
        pauses = [
            dict.fromkeys(known, True) if isinstance(known, set) else known
            for known in vars(coordinator.liveness.hangs).values()
        ]
        clients = [
            repr((
                astuple(player),
                astuple(coordinator.roster[name])[:5],
                [of_clients.get(name) for of_clients in pauses],
                coordinator.buffer.clients.count(name),
                [t.timed_from for t in coordinator.turns.open.values() if t.client == name],
            ))
            for name, player in self.players.items()
        ]  # fmt: skip
        times = (
            self.now,
            self.timer,
            self.version_at,
            self.sign_at,
            coordinator._run.timers.deadline,
        )
        return (*sorted(clients), *times, self.version, coordinator._run.failures.in_a_row)


def explore(tables: dict[str, Any], depth: int, without: tuple[str, ...] = ()) -> int:
    """Tries all orders of so many events: in a new run, after a version of all three clients, and
    after another one in which a client has died. Returns the number of different states.

    without: events that never happen.
    """
    new = World(tables)
    later = new.copy()
    for name in later.players:
        later.happen(name, "answers")
    bereft = later.copy()
    for name, event in zip(later.players, ("dies", "answers", "answers"), strict=True):
        bereft.happen(name, event)
    bereft.happen("time", "passes")
    worlds = [new, later, bereft]
    seen = set()
    for _ in range(depth):
        following = []
        for world in worlds:
            for name, event in () if world.is_over else list(world.events()):
                if event in without:
                    continue
                after = world.copy()
                after.happen(name, event)
                if (key := after.key()) not in seen:
                    seen.add(key)
                    following.append(after)
            world.judge_end()
        worlds = following
    for world in worlds:
        world.judge_end()
    return len(seen)


if __name__ == "__main__":
    for title, setting in (SETTINGS | ENDING).items():
        print(f"{title}: {explore(setting, int(sys.argv[1]) if sys.argv[1:] else 6):,} states")
