"""The example FedCompass, against a plain simulation of the algorithms in arXiv 2309.14675."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from tests.methods.page import save_files

TASK = """
import numpy as np
import fluffle as fl


class Counts(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(1)}

    def dataset(self):
        return fl.Examples(np.zeros((50, 1)), np.zeros(50, int))

    def train(self, weights, client, rng, state, steps):
        return {"w": weights["w"] + steps * (int(client) + 1)}, 10, {"steps": steps}, None

    def evaluate(self, weights):
        return {"loss": 1.0}
"""
STEP_S = [6.0, 12.0, 15.0, 24.0, 30.0]
Q_MIN, Q_MAX, SLACK = 20, 100, 1.2


def simulated(folder: Path, deviation: float, versions: int) -> fl.Run:
    save_files(folder)
    (folder / "counts.py").write_text(TASK)
    tables: dict[str, Any] = {
        "experiment": {"versions": versions},
        "task": {"name": "counts.py:Counts", "clients": 5},
        "aggregation": {
            "strategy": "fedcompass.py:FedCompass",
            "parameters": {"clients": 5},
            "keep_updates": True,
            "deadline_s": 1000.0,
        },
        "participation": {"assignment_deadline_s": 1e5},
        "devices": {"client_delays_s": [[s, deviation * s] for s in STEP_S], "delay_per": "step"},
    }
    return fl.run(tables, code=folder, out=folder / "run", clock="virtual", slots=1, progress=False)


def test_five_clients_of_constant_speeds_come_to_arrive_together(tmp_path: Path) -> None:
    updates = simulated(tmp_path, 0.0, versions=7).updates
    arrivals = sorted(
        zip(updates["arrived_s"], updates["client"], updates["train_steps"], strict=True)
    )
    assert arrivals[:5] == [(Q_MIN * s, str(i), Q_MIN) for i, s in enumerate(STEP_S)]
    # Client 0 begins a group for 120 + 100 * 6 s, which clients 1 and 2 can join. Client 3 cannot,
    # and aims at 720 + 100 * 6 s. After the first group's version, all five meet there.
    assert arrivals[5:8] == [(720, "0", 100), (720, "1", 40), (720, "2", 28)]
    assert arrivals[8:] == [(1320, str(i), q) for i, q in enumerate([100, 50, 40, 35, 24])]


def test_with_late_clients_every_version_is_that_of_the_algorithm(tmp_path: Path) -> None:
    run = simulated(tmp_path, 0.25, versions=40)
    updates = run.updates.sort_values("turn")
    step_s = {
        int(client): iter(own["train_s"] / own["train_steps"])
        for client, own in updates.groupby("client")
    }
    paper = Compass(step_s)
    while len(paper.times) < 40:
        paper.advance()
    assert paper.late_ones > 3
    assert paper.times == pytest.approx(run.history["time_s"].tolist()[1:])
    assert paper.w == pytest.approx(run.weights()["trainable/w"].item())
    assert run.verify(replay=True)


@dataclass(eq=False)
class Group:
    expected: float
    latest: float
    clients: list[int] = field(default_factory=list)
    arrived: list[int] = field(default_factory=list)
    buffer: float = 0.0


class Compass:
    """The server and its clients. step_s: for each client, the time of a step in each turn."""

    def __init__(self, step_s: dict[int, Iterator[float]]) -> None:
        self.step_s = step_s
        self.now = self.w = self.general = 0.0
        self.late_ones = 0
        self.times: list[float] = []
        self.groups: list[Group] = []
        self.group_of: dict[int, Group] = {}
        self.speed: dict[int, float] = {}
        #: For each client that trains: when it arrives, when it began, its steps, and its version.
        self.turns: dict[int, tuple[float, float, int, int]] = {}
        for client in step_s:
            self.begin(client, Q_MIN)

    def begin(self, client: int, steps: int) -> None:
        arrives = self.now + steps * next(self.step_s[client], math.inf)
        self.turns[client] = arrives, self.now, steps, len(self.times)

    def advance(self) -> None:
        client = min(self.turns, key=lambda one: self.turns[one][0])
        due = min((g for g in self.groups if g.arrived), key=lambda g: g.latest, default=None)
        if due is not None and due.latest < self.turns[client][0]:
            self.now = due.latest
            self.aggregate(due)
            return
        self.now, began, steps, version = self.turns.pop(client)
        self.speed[client] = (self.now - began) / steps
        delta = 0.9 * (len(self.times) - version + 1) ** -0.5 / 5 * steps * (client + 1)
        group = self.group_of.get(client)
        if group is None:
            self.w += delta
            self.times.append(self.now)
            self.assign(client)
        elif self.now > group.latest:
            self.late_ones += 1
            self.general += delta
            self.assign(client)
        else:
            group.buffer += delta
            group.arrived.append(client)
            if len(group.arrived) == len(group.clients):
                self.aggregate(group)

    def aggregate(self, group: Group) -> None:
        self.w += group.buffer + self.general
        self.general = 0.0
        self.times.append(self.now)
        self.groups.remove(group)
        for client in sorted(group.arrived, key=self.speed.__getitem__):
            self.assign(client)

    def assign(self, client: int) -> None:
        speed = self.speed[client]
        fits = {g: math.floor((g.expected - self.now) / speed) for g in self.groups}
        fits = {g: q for g, q in fits.items() if Q_MIN <= q <= Q_MAX}
        if fits:
            group = max(fits, key=fits.__getitem__)
            steps = fits[group]
        else:
            steps = -1
            for other in (g for g in self.groups if self.now < g.expected):
                again = other.expected + Q_MAX * min(self.speed[c] for c in other.clients)
                steps = max(steps, math.floor((again - self.now) / speed))
            steps = Q_MAX if steps < 0 or steps > Q_MAX else max(steps, Q_MIN)
            group = Group(self.now + steps * speed, self.now + SLACK * steps * speed)
            self.groups.append(group)
        group.clients.append(client)
        self.group_of[client] = group
        self.begin(client, steps)
