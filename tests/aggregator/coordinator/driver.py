"""Drives a coordinator by hand, and picks out its effects."""

from typing import Any

import numpy as np

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import Assign, Effect, ResumeState
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import Assignment, ClientFailed, ClientUpdate, Experiment, RunStamp, Tensors

RUN = RunStamp(run_id="run", run_started=1, epoch=1)


def weights(value: float = 0.0) -> Tensors:
    return {
        "trainable/0": np.full((2, 3), value, np.float32),
        "non_trainable/0": np.full(3, 1.0, np.float32),
    }


class Driver:
    """A coordinator, its clock, and what its effects asked for."""

    def __init__(self, initial: bool = True, checkpoint: ResumeState | None = None, **tables: Any):
        tables.setdefault("task", {"clients": 6})
        tables.setdefault("evaluation", {"every_updates": 0})
        self.experiment = Experiment.model_validate(tables)
        self.now = 100.0
        self.open: dict[str, Assignment] = {}
        self.log: list[Effect] = []
        self.coordinator = Coordinator(
            self.experiment, make_strategy(self.experiment), RUN, checkpoint or ResumeState()
        )
        self.coordinator.hold_at_most(4)
        fresh = checkpoint is None or checkpoint.state is None
        self.take(self.coordinator.start(self.now, weights() if initial and fresh else None))

    def take(self, effects: list[Effect]) -> list[Effect]:
        self.log += effects
        for effect in effects:
            if isinstance(effect, Assign):
                self.open.update({a.assignment_id: a for a in effect.assignments})
        return effects

    def turn(self) -> Assignment:
        """An open assignment, the oldest first."""
        return self.open.pop(next(iter(self.open)))

    def update(self, to: Assignment | None = None, **changes: Any) -> ClientUpdate:
        turn = to or self.turn()
        fields: dict[str, Any] = {
            "run": RUN,
            "update_id": turn.assignment_id,
            "client": turn.client,
            "turn": turn.turn,
            "base_version": self.coordinator.version,
            "worker": "w",
            "sends": make_strategy(self.experiment).sends,
            "examples": 10,
            "tensors": weights(1.0),
        }
        return ClientUpdate(**{**fields, **changes})

    def give(self, update: Any = None, seen_in: Any = None, **changes: Any) -> list[Effect]:
        update = update or self.update(**changes)
        return self.take(self.coordinator.on_update(update, seen_in, self.now))

    def wait(self, seconds: float) -> list[Effect]:
        self.now += seconds
        return self.take(self.coordinator.on_timer(self.now))

    def assigned(self, effects: list[Effect]) -> list[Assignment]:
        return [a for e in effects if isinstance(e, Assign) for a in e.assignments]


def only(kind: type, effects: list[Effect]) -> Any:
    found = [effect for effect in effects if isinstance(effect, kind)]
    assert len(found) == 1, effects
    return found[0]


def none(kind: type, effects: list[Effect]) -> bool:
    return not any(isinstance(effect, kind) for effect in effects)


def failure(turn: Assignment) -> ClientFailed:
    return ClientFailed(
        run=RUN,
        update_id=turn.assignment_id,
        client=turn.client,
        turn=turn.turn,
        base_version=0,
        worker="w",
        reason="no such data",
    )
